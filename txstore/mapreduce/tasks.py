"""Defines the Celery task that maps one shard."""

from __future__ import annotations

from txstore import client
from txstore.celery import app
from txstore.mapreduce import work


@app.task(name="txstore.map_shard")
def map_shard(job: str, shard: str, ttl: float) -> None:
    work.attempt(client.cluster(), job, shard, ttl)
