"""A credential file is reloaded when it changes. A broken file leaves the previous secret in force."""

from __future__ import annotations

from pathlib import Path

import pytest

from txstore.protocol.credentials import (
    CLIENT,
    FILES,
    NODE,
    OPERATOR,
    Credential,
    NodeCredentials,
    SecretFile,
    parse_secrets,
)

FIRST, SECOND = "the first secret of all", "the second secret of all"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "secret"
    path.write_text(f"{FIRST}\n")
    return path


@pytest.mark.parametrize("in_place", [False, True], ids=["another file", "the same file"])
def test_a_new_secret_takes_effect_at_once(file: Path, in_place: bool) -> None:
    credential = Credential.load(CLIENT, file)
    assert credential.read() == FIRST.encode()
    fresh = file if in_place else file.with_name("new")
    fresh.write_text(f"{SECOND}\n{FIRST}\n")
    fresh.rename(file)
    assert parse_secrets(credential.read()) == [SECOND.encode(), FIRST.encode()]


@pytest.mark.parametrize("broken", ["", "short", f"{SECOND}\nshort", None])
def test_the_last_good_secret_stays_in_force_while_the_file_is_unusable(file: Path, broken: str | None) -> None:
    secret = SecretFile(file)
    file.unlink()
    if broken is not None:
        file.write_text(broken)
    assert secret.read() == FIRST.encode()
    file.write_text(SECOND)
    assert secret.read() == SECOND.encode()


def test_a_node_has_a_secret_for_each_role(tmp_path: Path) -> None:
    for role, name in FILES.items():
        (tmp_path / name).write_text(f"the secret of a {role}")
    credentials = NodeCredentials(tmp_path)
    assert credentials.read() == {role: f"the secret of a {role}".encode() for role in (NODE, CLIENT, OPERATOR)}
    (tmp_path / FILES[NODE]).write_text(SECOND)
    assert credentials.read()[NODE] == SECOND.encode()
