"""Loads files into tables, and writes tables to files (docs/loading.md). PostgreSQL parses and prints every value.

| file | decides |
|---|---|
| `calls.py` | what the client offers: `page`, `stream`, `load` and `unload` |
| `layout.py` | which statements read and write a table's rows |
| `records.py`, `parquet.py` | how a file becomes records, which are JSON objects |
| `confined.py` | how a web server reads a caller's file |
| `batches.py` | which records commit together, and which line is at fault |
| `formats.py`, `parquet.py` | how pages become a file |
"""
