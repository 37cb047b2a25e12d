"""Lists the tables and shows their definitions."""

from typing import Annotated, Self

from msgspec import Meta, Struct

from monitoring.server import store
from monitoring.server.api import fields
from monitoring.server.api.base import ApiRequest, StoreView, endpoint
from monitoring.server.api.fields import Page, PageQuery, doc
from monitoring.server.api.permissions import TABLE_PERMISSIONS
from txstore.protocol import requests
from txstore.protocol.json_values import value_to_json


class Column(Struct):
    """A column of a table."""

    name: str
    type: str
    nullable: bool
    has_default: bool
    default: fields.Value
    default_is_now: Annotated[bool, doc("A new row gets the time of its transaction.")]
    default_sql: Annotated[str | None, doc("The expression of the default; `default` has only a constant.")]


class Table(Struct):
    """The definition of a table."""

    name: str
    version: Annotated[int, Meta(ge=1), doc("Rises with each change of the definition.")]
    columns: Annotated[list[Column], Meta(min_length=1)]
    primary_key: list[str]
    shard_by: list[str]
    checks: Annotated[list[str], doc("The names of its CHECK constraints.")]

    @classmethod
    def of(cls, table: requests.TableInfo) -> Self:
        columns = [
            fields.copy_fields(column, Column, default=value_to_json(column.default, column.type))
            for column in table.columns
        ]
        return fields.copy_fields(table, cls, columns=columns)


class Tables(Page[Table]):
    """One page of the tables, sorted by name."""

    # In the OpenAPI document, this says that the operation "table" may follow with the first table's name (openapi.py).
    links = {"table": "/results/0/name"}


class TablesQuery(PageQuery):
    """Asks for one page of the tables of a database."""

    dbname: fields.DatabaseName = requests.DEFAULT_DATABASE


class TablesView(StoreView):
    """Lists the tables of a database."""

    required_permissions = TABLE_PERMISSIONS

    @endpoint("tables", "List the tables in bytewise order of their names")
    def get(self, request: ApiRequest, query: TablesQuery) -> Tables:
        tables = store.on_behalf_of(request.user, query.dbname).tables(query.after, query.limit + 1)
        return Tables.of(request.path, query, [Table.of(table) for table in tables], lambda table: table.name)


class TableView(StoreView):
    """Shows the definition of one table."""

    required_permissions = TABLE_PERMISSIONS

    @endpoint("table", "Show a table's definition")
    def get(
        self, request: ApiRequest, name: Annotated[fields.Name, Meta(title="table")], query: fields.DatabaseQuery
    ) -> Table:
        return Table.of(store.on_behalf_of(request.user, query.dbname).table(name))
