"""Tests credentials, their authority and TLS in memory."""

from __future__ import annotations

import random
import ssl
from datetime import timedelta
from pathlib import Path

import pytest

from tests.support.certificates import AUTHORITY, OTHER_AUTHORITY, SECRET, SECRETS, bundle
from txstore.config.authority import RENEW_BEFORE, SERVER, Subject
from txstore.protocol.credentials import CredentialRole, load_credential
from txstore.protocol.tls import RECORD_OVERHEAD_BYTES, TlsSession


def connected(client: bytes = SECRET, node: bytes = SECRETS[CredentialRole.NODE]) -> tuple[TlsSession, TlsSession]:
    dialler = TlsSession(bundle(client).dialling)
    acceptor = TlsSession(bundle(node).accepting)
    while not acceptor.is_established:
        dialler.decrypt(acceptor.output())
        acceptor.decrypt(dialler.output())
    return dialler, acceptor


@pytest.mark.parametrize("piece", [7, 5_000, 1 << 20])
def test_a_message_arrives_whole_however_its_records_are_cut(piece: int) -> None:
    (dialler, acceptor) = connected()
    message = random.Random(0).randbytes(150_000)
    sent = dialler.encrypt(message)
    assert message[:20] not in sent
    assert b"".join(acceptor.decrypt(sent[at : at + piece]) for at in range(0, len(sent), piece)) == message
    assert not acceptor.has_partial_record


def test_a_cut_record_is_noticed_and_a_changed_one_is_refused() -> None:
    dialler, acceptor = connected()
    first = dialler.encrypt(b"one")
    second = dialler.encrypt(b"two")
    assert len(first) == 3 + RECORD_OVERHEAD_BYTES
    assert (acceptor.decrypt(first + second[:-1]), acceptor.has_partial_record) == (b"one", True)
    with pytest.raises(ssl.SSLError):
        acceptor.decrypt(bytes([second[-1] ^ 1]))


def test_nothing_is_read_after_close_notify() -> None:
    dialler, acceptor = connected()
    assert acceptor.decrypt(dialler.encrypt(b"last") + dialler.close_notify() + b"more") == b"last"


def test_a_file_is_followed_and_an_unusable_version_is_ignored(tmp_path: Path) -> None:
    file = tmp_path / "credential"
    file.write_bytes(SECRET)
    credential = load_credential(str(file))
    first = credential()
    file.write_bytes(SECRET[:400])
    assert credential() is first
    file.unlink()
    assert credential() is first
    file.write_bytes(SECRETS[CredentialRole.OPERATOR] + b"\n" * 20)
    assert credential() is credential() is not first


def test_a_plain_secret_and_a_wrong_key_are_refused_without_being_quoted() -> None:
    with pytest.raises(ValueError, match="a credential is a PEM file") as refused:
        load_credential("sesame")
    assert "sesame" not in str(refused.value)
    mark = b"-----BEGIN CERT"
    with pytest.raises(ValueError, match="key does not fit"):
        load_credential(SECRETS[CredentialRole.NODE].partition(mark)[0] + SECRET[SECRET.index(mark) :])


def test_a_certificate_is_renewed_only_when_it_is_due() -> None:
    subject = Subject(SERVER, hosts=["db1", "10.0.0.1"])
    day = timedelta(days=1)
    current = AUTHORITY.issue(subject, RENEW_BEFORE + day)
    assert AUTHORITY.refresh(subject, current) == current
    for due in (
        AUTHORITY.issue(subject, RENEW_BEFORE - day),
        AUTHORITY.issue(Subject(SERVER, hosts=["db1"])),
        AUTHORITY.issue(Subject(CredentialRole.CLIENT, hosts=subject.hosts)),
        OTHER_AUTHORITY.issue(subject),
    ):
        assert AUTHORITY.refresh(subject, due)[:200] != due[:200]
