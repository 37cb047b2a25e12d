"""Names the variables that all hosts of a cluster share. `init` records them, and `cluster configure` changes them."""

from collections.abc import Mapping

from txstore.server.config.data_dir import DataDir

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
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_DEFAULT_REGION",
    "AWS_ENDPOINT_URL",
    "AWS_CA_BUNDLE",
)


def of(environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the shared settings that are set in an environment.

    Those for AWS count only if the backups go to S3. Otherwise they are the operator's own, and must not be shared.
    """
    uses_s3 = environment.get("TXSTORE_BACKUPS", "").startswith("s3://")
    return {name: environment[name] for name in SHARED if environment.get(name) and (uses_s3 or "AWS_" not in name)}


def defaults(data_dir: DataDir, environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the shared settings from the data directory that this host's own environment does not override."""
    stored = data_dir.shared_settings()
    return {name: stored[name] for name in SHARED if name in stored and not {name, f"{name}_FILE"} & environment.keys()}
