"""Computes the revenue with Spark, which reads each shard as one partition through PostgreSQL's JDBC driver."""

from __future__ import annotations

import os
from functools import reduce

from pyspark.sql import DataFrame, SparkSession, functions

from docs.examples.analytics.payments import ROWS, Revenue
from docs.examples.local_cluster import admin_password

DRIVER = "/usr/share/java/postgresql.jar"  # Debian's package libpostgresql-jdbc-java has it
URL = f"jdbc:postgresql://127.0.0.1:{os.environ.get('TXSTORE_SQL_PORT', '5433')}/txstore"


def partition(spark: SparkSession, ts: int, shard: str) -> DataFrame:
    """Spark may read a partition several times, and gets the same rows each time."""
    settings = f"SET txstore.as_of = '{ts}'; SET txstore.shard = '{shard}'; SET TIME ZONE 'UTC'"
    options = {"user": "admin", "password": admin_password(), "sessionInitStatement": settings, "fetchsize": "5000"}
    return spark.read.jdbc(URL, f"({ROWS}) AS payments", properties=options | {"driver": "org.postgresql.Driver"})


def revenue(ts: int, shards: list[str]) -> tuple[Revenue, int]:
    """Starts Spark on this machine, and returns the revenue and the number of partitions that it was read from."""
    os.environ.setdefault("SPARK_LOCAL_IP", "127.0.0.1")
    options = {"spark.ui.enabled": "false", "spark.ui.showConsoleProgress": "false", "spark.log.level": "ERROR"}
    builder = SparkSession.builder.master("local[*]").config("spark.jars", DRIVER).config(map=options)
    with builder.getOrCreate() as spark:
        parts = reduce(DataFrame.union, [partition(spark, ts, shard) for shard in shards])
        payments = parts.toDF("day", "customer", "amount")
        sums = payments.groupBy("day", "customer").agg(functions.sum("amount").cast("DECIMAL(20, 2)")).collect()
        return {(day, customer): amount for day, customer, amount in sums}, payments.rdd.getNumPartitions()
