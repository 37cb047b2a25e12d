"""Uses the commands and the helpers of django-pgactivity and django-pglock."""

import io
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import django
import pgactivity
import psycopg
from django.core.management import call_command
from django.db import OperationalError, connection
from waiting import eventually

django.setup()
SLEEP = "SELECT pg_sleep(50)"


def execute(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)


def execute_for_view(sql):
    try:
        with pgactivity.context(view="checkout"):
            execute(sql)
    finally:
        connection.close()


def command(line):
    output = io.StringIO()
    call_command(*line.split(), stdout=output)
    return output.getvalue().strip()


class Activity(unittest.TestCase):
    def start(self, sql):
        """Runs a statement in another session. Returns its future and its pid."""
        running = self.enterContext(ThreadPoolExecutor(1)).submit(execute_for_view, sql)
        return running, eventually(lambda: command("pgactivity -f context__view=checkout -f state=ACTIVE -a id"))

    def test_a_statement_is_listed_with_its_context_and_cancelled(self):
        running, pid = self.start(SLEEP)
        listed = command(f"pgactivity {pid} -a state -a context -a query")
        self.assertEqual(command(f"pgactivity {pid} --cancel --yes"), "Canceled 1 query")
        self.assertEqual(listed, f"ACTIVE | {{'view': 'checkout'}} | {SLEEP}")
        self.assertEqual(running.exception().__cause__.sqlstate, "57014")

    def test_a_session_is_terminated(self):
        running, pid = self.start(SLEEP)
        self.assertEqual(command(f"pgactivity {pid} --terminate --yes"), "Terminated 1 query")
        self.assertEqual(running.exception().__cause__.sqlstate, "57P01")
        eventually(lambda: not command(f"pgactivity {pid}"))

    def test_the_default_list_has_its_own_session(self):
        self.assertIn(str(pgactivity.pid()), command("pgactivity"))

    def test_a_timeout_ends_a_statement_and_is_reset(self):
        with self.assertRaisesRegex(OperationalError, "timeout"), pgactivity.timeout(0.5):
            execute(SLEEP)
        execute("SELECT pg_sleep(0.6)")

    def test_a_blocker_is_named_and_terminated(self):
        execute("CREATE TABLE stock (id int PRIMARY KEY)")
        with closing(psycopg.connect(autocommit=True)) as blocker:
            blocker.execute("BEGIN; LOCK TABLE stock IN EXCLUSIVE MODE")
            running, pid = self.start("INSERT INTO stock VALUES (1)")
            blocked = eventually(lambda: command("pglock --blocking -a activity_id -a blocking_activity_id"))
            self.assertEqual(blocked, f"{pid} | {blocker.info.backend_pid}")
            self.assertEqual(command("pglock -f granted=False -a rel_name -a mode"), "stock | ROW_EXCLUSIVE")
            self.assertEqual(command("pglock --blocking --terminate --yes"), "Terminated 1 blocking query")
            running.result()

    def test_the_waiter_for_a_row_is_listed_with_its_blocker(self):
        execute("CREATE TABLE counters (id int PRIMARY KEY, n int); INSERT INTO counters VALUES (1, 0)")
        with psycopg.connect() as blocker:
            blocker.execute("UPDATE counters SET n = 1 WHERE id = 1")
            running, pid = self.start("UPDATE counters SET n = 2 WHERE id = 1")
            blocked = eventually(lambda: command("pglock --blocking -a activity_id -a blocking_activity_id"))
            self.assertEqual(set(blocked.splitlines()), {f"{pid} | {blocker.info.backend_pid}"})
        running.result()
