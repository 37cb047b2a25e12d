"""Scrapes postgres_exporter, and compares its figures with what the test has done."""

import os
import socket
import subprocess
import unittest
from urllib.request import urlopen

import psycopg
from waiting import eventually

DATABASE = f'datname="{os.environ["PGDATABASE"]}"'
# pg_stat_statements' collector is left out: the reference server does not preload that library.
OPTIONAL_COLLECTORS = (
    "database_wraparound", "long_running_transactions", "postmaster", "process_idle", "stat_activity_autovacuum",
    "stat_checkpointer", "stat_wal_receiver", "statio_user_indexes",
)  # fmt: skip


def run(*statements):
    """Uses a connection of its own, at whose end PostgreSQL publishes its counters."""
    with psycopg.connect(autocommit=True) as connection:
        for statement in statements:
            connection.execute(statement)


class Exporter(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            cls.port = listener.getsockname()[1]
        command = ["prometheus-postgres-exporter", f"--web.listen-address=127.0.0.1:{cls.port}"]
        command += [f"--collector.{name}" for name in OPTIONAL_COLLECTORS]
        login = "user=exporter password=only-for-this-trial sslmode=disable"
        exporter = subprocess.Popen(command, env=os.environ | {"DATA_SOURCE_NAME": login})
        cls.addClassCleanup(exporter.wait)
        cls.addClassCleanup(exporter.terminate)
        cls.enterClassContext(psycopg.connect())  # without an idle session, process_idle fails
        eventually(cls.is_listening)

    @classmethod
    def is_listening(cls):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", cls.port)) == 0

    def scrape(self):
        with urlopen(f"http://127.0.0.1:{self.port}/metrics") as response:
            samples = [line.rpartition(" ") for line in response.read().decode().splitlines() if line.startswith("pg_")]
        return {series: float(value) for series, _, value in samples}

    def total(self, metric, *labels):
        return sum(
            value
            for series, value in self.scrape().items()
            if series.partition("{")[0] == metric and all(label in series for label in labels)
        )

    def test_no_collector_fails(self):
        samples = self.scrape()
        self.assertEqual((samples["pg_up"], samples["pg_exporter_last_scrape_error"]), (1, 0))
        collectors = {series: value for series, value in samples.items() if "pg_scrape_collector_success" in series}
        self.assertEqual(set(collectors.values()), {1}, collectors)

    def test_the_same_statistics_are_exported(self):
        run("CREATE TABLE listed (id int PRIMARY KEY)")
        names = {series.partition("{")[0] for series in self.scrape() if not series.startswith("pg_settings_")}
        with open(os.environ["OUTCOMES"], "a") as outcomes:
            outcomes.writelines(f"{name}\texported\n" for name in sorted(names))

    def test_transactions_are_counted(self):
        run("CREATE TABLE counted (id int PRIMARY KEY)")
        commits = self.total("pg_stat_database_xact_commit", DATABASE)
        rollbacks = self.total("pg_stat_database_xact_rollback", DATABASE)
        run(*[f"INSERT INTO counted VALUES ({number})" for number in range(300)])
        run(*["BEGIN", "INSERT INTO counted VALUES (-1)", "ROLLBACK"] * 7)
        eventually(lambda: self.total("pg_stat_database_xact_rollback", DATABASE) == rollbacks + 7)
        self.assertGreaterEqual(self.total("pg_stat_database_xact_commit", DATABASE), commits + 300)

    def test_rows_and_sizes_follow_the_writes(self):
        size = self.total("pg_database_size_bytes", DATABASE)
        run(
            "CREATE TABLE written (id int PRIMARY KEY, note text)",
            "INSERT INTO written SELECT n, md5(n::text) FROM generate_series(1, 2000) AS n",
            "UPDATE written SET note = '' WHERE id <= 30",
            "DELETE FROM written WHERE id > 1990",
        )
        for column, count in {"n_tup_ins": 2000, "n_tup_upd": 30, "n_tup_del": 10, "n_live_tup": 1990}.items():
            with self.subTest(column):
                metric = f"pg_stat_user_tables_{column}"
                eventually(lambda metric=metric, count=count: self.total(metric, 'relname="written"') == count)
        eventually(lambda: self.total("pg_database_size_bytes", DATABASE) > size + 50_000)

    def test_an_open_transaction_of_another_role_shows_with_its_lock(self):
        run("CREATE TABLE locked (id int PRIMARY KEY)")
        with psycopg.connect() as connection:
            connection.execute("LOCK TABLE locked IN EXCLUSIVE MODE")
            self.assertEqual(self.total("pg_stat_activity_count", DATABASE, 'state="idle in transaction"'), 1)
            self.assertEqual(self.total("pg_locks_count", DATABASE, 'mode="exclusivelock"'), 1)
            self.assertGreater(self.total("pg_stat_activity_max_tx_duration", 'state="idle in transaction"'), 0)
        self.assertEqual(self.total("pg_locks_count", DATABASE, 'mode="exclusivelock"'), 0)
