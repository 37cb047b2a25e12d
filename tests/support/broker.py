"""Connects to Celery's folder broker."""

from __future__ import annotations

from pathlib import Path

from kombu import Connection

from monitoring.server.worker import folder_broker


def connection(folder: Path, **options: float) -> Connection:
    """Each test needs its own queue name, because kombu caches declared queues for the whole process."""
    folders = {"data_folder_in": "queue", "data_folder_out": "queue", "control_folder": "control"}
    options |= {name: str(folder / value) for name, value in folders.items()}
    return Connection("filesystem://localhost", transport=folder_broker.Transport, transport_options=options)
