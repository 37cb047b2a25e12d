"""Computes the revenue with Spark, through a data source that has one partition for each shard."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from datetime import date
from decimal import Decimal

from pyspark.sql import SparkSession, functions
from pyspark.sql.datasource import DataSource, DataSourceReader, InputPartition

from docs.examples.analytics.payments import ROWS, TIMEOUT_S, Revenue, shards
from docs.examples.home import addresses_and_secret
from nodes.client import Cluster


def connect() -> Cluster:
    """Each executor finds the secret itself, because Spark shows the options of a source in its pages and logs."""
    addresses, secret = addresses_and_secret()
    return Cluster.connect(addresses, secret=secret, timeout=TIMEOUT_S)


class Payments(DataSource):
    """Takes the option `ts`, which is the snapshot's timestamp."""

    def schema(self) -> str:
        return "day DATE, customer INT, amount DECIMAL(10, 2)"

    def reader(self, schema: object) -> Shards:
        return Shards(int(self.options["ts"]))


class Shards(DataSourceReader):
    """Spark may read a partition several times, and gets the same rows each time."""

    def __init__(self, ts: int) -> None:
        self.ts = ts

    def partitions(self) -> list[InputPartition]:
        with connect() as cluster:
            return [InputPartition(shard) for shard in shards(cluster)]

    def read(self, partition: InputPartition) -> Iterator[tuple[date, int, Decimal]]:
        with connect() as cluster:
            for day, customer, amount in cluster.stream(ROWS, as_of=self.ts, shard=partition.value):
                yield date.fromisoformat(day), customer, Decimal(amount)


def revenue(ts: int) -> tuple[Revenue, int]:
    """Starts Spark on this machine, and returns the revenue and the number of partitions that it was read from."""
    os.environ.setdefault("PYSPARK_PYTHON", sys.executable)
    os.environ.setdefault("SPARK_LOCAL_IP", "127.0.0.1")
    options = {"spark.ui.enabled": "false", "spark.ui.showConsoleProgress": "false", "spark.log.level": "ERROR"}
    with SparkSession.builder.master("local[*]").config(map=options).getOrCreate() as spark:
        spark.dataSource.register(Payments)
        payments = spark.read.format("Payments").option("ts", ts).load()
        sums = payments.groupBy("day", "customer").agg(functions.sum("amount")).collect()
        return {(day, customer): amount for day, customer, amount in sums}, payments.rdd.getNumPartitions()
