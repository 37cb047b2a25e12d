"""The folder broker never delivers a partial message, and keeps its folder small."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from pathlib import Path
from queue import Empty
from uuid import uuid4

import pytest

from monitoring.server.worker import folder_broker
from tests.support.broker import connection
from tests.support.waiting import TIMEOUT_S
from txstore.config.data_dir import PROJECT

WRITER = """
import sys, time
from pathlib import Path
from tests.support.broker import connection

with connection(Path(sys.argv[1])) as broker, broker.SimpleQueue("whole") as queue:
    for number in range(int(sys.argv[2])):
        queue.put({"number": number, "filling": "x" * 2_000})
        time.sleep(0.0003)
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for name in ("queue", "control"):
        (tmp_path / name).mkdir()
    return tmp_path


def test_messages_come_in_the_order_they_were_put(folder):
    with connection(folder) as broker, broker.SimpleQueue("ordered") as queue:
        for number in range(20):
            queue.put({"number": number})
        assert [queue.get(timeout=TIMEOUT_S).payload["number"] for _ in range(20)] == list(range(20))
        with pytest.raises(Empty):
            queue.get(block=False)


@pytest.mark.long
def test_a_constantly_polling_reader_gets_every_message_whole(folder):
    """kombu's own transport loses some, because a reader can see a file before it is written."""
    count = 2_000
    received = []
    with connection(folder, polling_interval=0.001) as broker, broker.SimpleQueue("whole") as queue:
        writer = subprocess.Popen([sys.executable, "-c", WRITER, str(folder), str(count)], cwd=PROJECT)
        try:
            while len(received) < count:
                message = queue.get(timeout=TIMEOUT_S)
                received.append(message.payload["number"])
                message.ack()
        finally:
            writer.kill()
            writer.wait()
    assert received == list(range(count))
    assert list((folder / "queue").iterdir()) == []


DAMAGED = {
    "empty": lambda text: "",
    "cut": lambda text: text[:-20],
    "without its checksum": lambda text: text.partition("\n")[2],
    "another text": lambda text: text.replace("utf-8", "utf-9"),  # this would make Celery's worker exit
    "other bytes": lambda text: f"\udcff{text}",
}


@pytest.mark.parametrize("damage", DAMAGED.values(), ids=DAMAGED.keys())
def test_a_damaged_message_is_set_aside_and_logged_and_the_next_is_delivered(folder, damage, caplog):
    with connection(folder) as broker, broker.SimpleQueue(uuid4().hex) as queue:
        queue.put("to be damaged")
        (file,) = (folder / "queue").iterdir()
        file.write_text(damage(file.read_text()), errors="surrogateescape")
        queue.put("whole")
        message = queue.get(timeout=TIMEOUT_S)
        assert message.payload == "whole"
        message.ack()
    assert [left.name for left in (folder / "queue").iterdir()] == [f"{file.name}.damaged"]
    assert f"{file.name}.damaged is damaged" in caplog.text


@pytest.mark.parametrize("text", ["", "[[", "null"])
def test_a_damaged_list_of_queues_is_rebuilt(folder, text, caplog):
    name = uuid4().hex
    table = folder / "control" / f"{name}.exchange"
    table.write_text(text)
    with connection(folder) as broker, broker.SimpleQueue(name) as queue:
        queue.put("first")
        table.write_text(text)
        queue.put("second")
        assert [queue.get(timeout=TIMEOUT_S).payload for _ in range(2)] == ["first", "second"]
    assert caplog.text.count(f"{name}.exchange.damaged is damaged") == 2


def test_a_message_is_synced_before_it_is_renamed(folder, monkeypatch):
    """A power loss therefore cannot leave an empty message. The folder is synced before `put` returns."""
    calls = []
    fsync = os.fsync
    rename = Path.rename

    def recording_fsync(fd):
        calls.append("folder" if stat.S_ISDIR(os.fstat(fd).st_mode) else "file")
        fsync(fd)

    monkeypatch.setattr(os, "fsync", recording_fsync)
    monkeypatch.setattr(Path, "rename", lambda file, to: (calls.append("name"), rename(file, to))[1])
    with connection(folder) as broker, broker.SimpleQueue("durable") as queue:
        calls.clear()
        queue.put("whole")
        assert calls == ["file", "name", "folder"]


def test_the_oldest_messages_are_dropped_when_the_queue_is_full(folder, monkeypatch):
    monkeypatch.setattr(folder_broker, "MAX_MESSAGES", 10)
    with connection(folder) as broker, broker.SimpleQueue("bounded") as queue:
        (folder / "queue" / "000000000000001_left-over.bounded.msg.part").touch()
        for number in range(25):
            queue.put(number)
        assert [queue.get(timeout=TIMEOUT_S).payload for _ in range(10)] == list(range(15, 25))
        assert list((folder / "queue").iterdir()) == []
