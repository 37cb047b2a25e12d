"""A program sends `up` heartbeats for its own work, and for nothing else."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest
import uvicorn
from uvicorn.server import ServerState

from monitoring.server.backups import archiver
from monitoring.server.backups.archive import ID, Archive, Timeline
from monitoring.server.backups.archiver import Archiver
from monitoring.server.web.admission import ConnectionLimiter
from monitoring.server.web.connections import HttpConnection
from nodes import hangs
from txstore.config.environment import web_limits


@pytest.fixture
def heartbeats(monkeypatch: pytest.MonkeyPatch) -> hangs.HeartbeatReceiver:
    receiver = hangs.HeartbeatReceiver()
    monkeypatch.setenv(hangs.HEARTBEAT_SOCKET, receiver.environment[hangs.HEARTBEAT_SOCKET])
    monkeypatch.setattr(hangs, "HEARTBEAT_INTERVAL_S", 0.0)
    monkeypatch.setattr(hangs, "_next_heartbeat_at", 0.0)
    return receiver


def test_the_thread_that_records_stalls_does_not_hide_a_hung_archiver(heartbeats, tmp_path):
    own = Archive(str(tmp_path))
    watched = Archive(str(tmp_path))
    Archiver(Mock(), own, 7, "db1")
    Timeline(watched, "cluster").write(ID, "id")
    assert not heartbeats.receive()
    Timeline(own, "cluster").write(ID, "id")
    assert heartbeats.receive()


def test_a_full_backup_does_not_hide_a_hung_archiver(heartbeats, tmp_path, monkeypatch):
    monkeypatch.setattr(archiver, "maintain", lambda cluster, inventory, *_: inventory.timeline.write(ID, "id"))
    timeline = Timeline(Archive(str(tmp_path)), "cluster")
    Archiver(Mock(), timeline.archive, 7, "db1")._maintain(timeline, Mock())
    assert timeline.read(ID, str) == "id"
    assert not heartbeats.receive()
    assert timeline.archive.writes == 0, "a stalled leader must resign"


def test_a_web_server_shows_progress_within_a_long_turn_of_its_loop(heartbeats):
    async def receive_part_of_a_request() -> None:
        config = uvicorn.Config(Mock(), log_config=None, interface="asgi3", ws="none")
        options = {"config": config, "server_state": ServerState(), "app_state": {}}
        connection = HttpConnection(ConnectionLimiter(10, 1 << 20), web_limits({}), **options)
        addresses = {"peername": ("127.0.0.1", 1), "sockname": ("127.0.0.1", 2)}
        connection.connection_made(Mock(get_extra_info=addresses.get))
        connection.data_received(b"GET /readyz")

    asyncio.run(receive_part_of_a_request())
    assert heartbeats.receive()
