"""Tests how a connection begins: TLS, the password, and the settings that the server reports."""

import base64
import sys
from random import Random

from psycopg import sql

from nodes.pgwire.settings import REPORTED
from txstore.server.accounts import scram

PASSWORDS = [
    "open\u200bsesame",  # the zero-width space becomes a space
    "secret-x\u2090",  # Unicode 3.2 lacks this letter, so nothing is normalized
    "\ufb01ne\u0340",  # prohibited before it is normalized, but not afterwards
    "\u05d0\u2122\u05d1",  # only the normal form mixes both directions
    "\ufb01ne\u00ad\u00a0secret",
]


def test_libpq_logs_in_with_a_password_that_was_set_as_text(server, connection):
    connection.execute("CREATE USER prepared")
    for password in PASSWORDS:
        connection.execute(sql.SQL("ALTER ROLE prepared PASSWORD {}").format(password))
        server.connect("prepared", password=password).close()


def test_verifiers_are_those_of_libpq(connection, seed, monkeypatch):
    random = Random(seed)
    letters = "a\u05d0\u0627\ufb01\u00ad\u200b\u00a0\u0301\u2122\ufb1d\ufe70\u0340\U0002f868"
    for _ in range(300):
        other = chr(random.choice([random.randrange(1, 0xD800), random.randrange(0xE000, sys.maxunicode)]))
        password = "".join(random.choices(letters + other, k=3))
        theirs = connection.pgconn.encrypt_password(password.encode(), b"", b"scram-sha-256").decode()
        salt = base64.b64decode(theirs.split("$")[1].partition(":")[2])
        monkeypatch.setattr(scram.secrets, "token_bytes", lambda _, salt=salt: salt)
        assert base64.b64encode(scram.new_verifier(password).stored_key).decode() in theirs, ascii(password)


def test_the_reported_settings_follow_each_change(connection):
    steps = {
        "SELECT 1": '"$user", public',
        "SET search_path = tenant_a, 'B'": 'tenant_a, "B"',
        "BEGIN; SET LOCAL search_path = b": "b",
        "ROLLBACK": 'tenant_a, "B"',
        "SELECT set_config('search_path', 'c', false)": "c",
        "DO $$ BEGIN SET search_path = d; END $$": "d",
        "DISCARD ALL": '"$user", public',
    }
    for statement, path in steps.items():
        connection.execute(statement)
        assert connection.info.parameter_status("search_path") == path, statement
    for name in REPORTED:
        shown = connection.execute("SELECT current_setting(%s) || ''", [name]).fetchone()
        assert shown == (connection.info.parameter_status(name),)
    assert connection.info.parameter_status("scram_iterations") == str(scram.ITERATIONS)
