"""Collects what pg_activity shows, while one session blocks another."""

import os
import unittest
from concurrent.futures import ThreadPoolExecutor

import psycopg
from pgactivity.data import Data
from waiting import eventually


class Screen(unittest.TestCase):
    def setUp(self):
        self.data = Data.pg_connect(**{name: os.environ[f"PG{name.upper()}"] for name in ("port", "user", "database")})
        self.addCleanup(self.data.pg_conn.close)

    def test_the_header_describes_the_server(self):
        self.data.pg_is_local() and self.data.pg_is_local_access()
        header = self.data.pg_get_server_information(self.data.pg_get_server_information())
        self.assertGreater(header.uptime.total_seconds(), 0)
        self.assertGreaterEqual(header.max_connections, header.total)
        self.assertEqual((header.wal_senders, header.replication_slots), (0, 0))

    def test_running_waiting_and_blocking_sessions_are_listed(self):
        with psycopg.connect(autocommit=True) as waiter, ThreadPoolExecutor(1) as threads, psycopg.connect() as blocker:
            waiter.execute("CREATE TABLE counters (id int PRIMARY KEY, n int); INSERT INTO counters VALUES (1, 0)")
            blocker.execute("UPDATE counters SET n = 1 WHERE id = 1")
            waiting = threads.submit(waiter.execute, "UPDATE counters SET n = 2 WHERE id = 1")
            pids = [waiter.info.backend_pid, blocker.info.backend_pid]
            self.assertEqual([session.pid for session in eventually(self.data.pg_get_waiting)], pids[:1])
            self.assertEqual([session.pid for session in self.data.pg_get_blocking()], pids[1:])
            self.assertLessEqual({*pids}, {session.pid for session in self.data.pg_get_activities()})
            self.assertTrue(self.data.pg_cancel_backend(pids[0]))
            self.assertIsInstance(waiting.exception(), psycopg.errors.QueryCanceled)
