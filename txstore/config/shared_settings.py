"""Names the variables that all hosts of a cluster share. `init` records them, and `cluster configure` changes them."""

import os
import re
from collections.abc import Collection, Mapping

from txstore.config.data_dir import DataDir

SHARED = (
    "TXSTORE_PUBLIC_URL",
    "TXSTORE_TRACE_URL",
    "TXSTORE_PROXIES",
    "TXSTORE_SQL_PROXIES",
    "TXSTORE_NOTIFY_URL",
    "TXSTORE_MAIL_TO",
    "TXSTORE_MAIL_URL",
    "TXSTORE_MAIL_FROM",
    "TXSTORE_ALERTMANAGER_URL",
    "TXSTORE_ALERTMANAGER_PASSWORD",
    "TXSTORE_BACKUPS",
    "TXSTORE_BACKUP_KEY",
    "TXSTORE_BACKUP_DAYS",
    "TXSTORE_LOCAL_BACKUPS_MB",
)
# All of boto3's variables are shared too, except for those with which a platform describes one machine.
AWS_PREFIX = "AWS_"
LOCAL_PREFIXES = ("AWS_CONTAINER_", "AWS_EXECUTION_ENV", "AWS_LAMBDA_")
# These fit only the access key that they were issued with.
SESSION = {"AWS_SESSION_TOKEN", "AWS_SECURITY_TOKEN", "AWS_CREDENTIAL_EXPIRATION"}


def is_shared(name: str) -> bool:
    return name in SHARED or (name.startswith(AWS_PREFIX) and not name.startswith(LOCAL_PREFIXES))


def replaced_by(names: Collection[str]) -> set[str]:
    """Returns the variables whose old values no longer apply once those with these names are set."""
    replaced = {*names, *(name.removesuffix("_FILE") for name in names)}
    if "AWS_ACCESS_KEY_ID" in names:
        replaced |= SESSION
    if "AWS_ENDPOINT_URL" in names:
        replaced.add("AWS_ENDPOINT_URL_S3")  # it would take precedence
    return replaced


def of(environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the shared settings that are set in an environment.

    Those for AWS count only if the backups go to S3. Otherwise they are the operator's own, and must not be shared.
    """
    uses_s3 = environment.get("TXSTORE_BACKUPS", "").startswith("s3://")
    shared = {name: value for name, value in with_absolute_paths(environment).items() if value and is_shared(name)}
    return {name: value for name, value in shared.items() if uses_s3 or not name.startswith(AWS_PREFIX)}


def defaults(data_dir: DataDir, environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the shared settings from the data directory that this host's own environment does not override."""
    overridden = replaced_by(environment)
    return {
        name: value for name, value in data_dir.shared_settings().items() if is_shared(name) and name not in overridden
    }


def with_absolute_paths(environment: Mapping[str, str]) -> dict[str, str]:
    """Makes the paths of boto3's files absolute, because the archiver runs in another folder."""
    files = [name for name in environment if re.fullmatch(r"AWS_(\w+_FILE|CA_BUNDLE)", name) and environment[name]]
    return {**environment, **{name: os.path.abspath(os.path.expanduser(environment[name])) for name in files}}
