"""The SQL query endpoint. See docs/sql.md.

The response is JSON if the ``Accept`` header is exactly ``application/json``. Otherwise it is an
Arrow stream, which is what Restate's clients expect.
"""

import msgspec
from msgspec import UNSET

from perdure.access.caller import Caller
from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.json_types import Given, Json
from perdure.admin.api.http.requests import Request, Response
from perdure.admin.sql import query_service
from perdure.admin.sql.result_chunk import ResultFormat

ROUTES = Routes("reading")


class Statement(msgspec.Struct):
    """A read-only SQL statement. Set `with_columns` to also return the column names."""

    query: str
    with_columns: bool = False


class Rows(msgspec.Struct):
    """The rows returned by a statement. NULL fields are omitted."""

    rows: list[Json]
    columns: Given[list[str]] = UNSET


@ROUTES.add(
    "POST",
    "/query",
    permission=Permission.LOOK,
    is_filtered=True,
    body=Statement,
    returns=Rows,
    errors=(400, 415, 422, 429, 500, 501, 503),
)
async def query(context: Context, request: Request) -> Response:
    """Run a SQL query, and return the rows as JSON or as an Arrow stream.

    Without the `read` permission, payload columns are NULL. Callers restricted to certain services
    see only the rows for those services.
    """
    statement = request.json(Statement)
    result_format = ResultFormat.ARROW
    if (request.accept or "").strip().lower() == "application/json":
        has_columns = statement.with_columns
        result_format = ResultFormat.JSON_WITH_COLUMNS if has_columns else ResultFormat.JSON
    result = await context.query.execute(
        _for_caller(request.caller, statement.query, result_format)
    )
    return Response(
        200, [(b"content-type", result.media_type.encode())], result.first, result.remaining
    )


def _for_caller(caller: Caller, text: str, result_format: ResultFormat) -> query_service.Statement:
    """Returns a statement that is restricted to the rows and payloads visible to the caller."""
    if caller.may(Permission.LOOK):
        return query_service.Statement(text, result_format, caller.may(Permission.READ))
    grants = [each for each in caller.grants if Permission.LOOK in each.all_permissions()]
    has_payloads = all(Permission.READ in each.all_permissions() for each in grants)
    return query_service.Statement(text, result_format, has_payloads, grants)
