"""The endpoint from which a client reads the result of an invocation that it has listed.

The ingress can't serve this purpose: there, an archived invocation has expired, and its ID may
belong to a newer call with the same key.
"""

import msgspec
from msgspec import UNSET

from perdure.access.authenticator import check_permission
from perdure.access.permissions import Permission
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import by_invocation
from perdure.admin.api.http.json_types import Count, Given
from perdure.admin.api.http.requests import Request
from perdure.admin.api.invocations.detail import find_invocation
from perdure.core.errors import NotFound
from perdure.core.ids import InvocationId, format_invocation_id, partition_key_of
from perdure.engine.invocations.replaced_failures import find_replaced
from perdure.engine.tables.invocations import Completed, Failure, Invocation, first_created_at_ms
from perdure.engine.tables.partition_store import PartitionStore

CREATED_AT = parameters.time(
    "created_at",
    "The invocation's `created_at`, which distinguishes it from later calls with the same key.",
)
ROUTES = Routes("reading")


class StoredFailure(msgspec.Struct):
    """The terminal error of an invocation. `metadata` has the error's fields."""

    code: Count
    message: str
    metadata: dict[str, str]


class StoredResult(msgspec.Struct, kw_only=True):
    """An invocation's value or error.

    Both are omitted if the invocation is unfinished, or if the caller lacks the `read` permission.
    """

    value_base64: Given[bytes] = UNSET
    failure: Given[StoredFailure] = UNSET


@ROUTES.add(
    "GET",
    "/perdure/invocations/{id}/result",
    permission=Permission.LOOK,
    routing=by_invocation,
    query=(CREATED_AT,),
    errors=(400, 404),
)
async def get_stored_result(context: Context, request: Request) -> StoredResult:
    """Get an invocation's result without waiting, even if it is archived.

    An archived result requires the `read` permission.
    """
    id, row = find_invocation(context, request)
    store, created_at_ms = context.gateway.store(partition_key_of(id)), request.get(CREATED_AT)
    # A rerun under the same ID is still the same invocation, so compare the first run's time.
    if created_at_ms is not None and first_created_at_ms(row.spec) > created_at_ms:
        id, row = _find_replaced_failure(store, id, row, created_at_ms)
    if not isinstance(row, Completed):
        return StoredResult()
    target = (row.spec.target.service, row.spec.target.handler, row.spec.target.key)
    if row.is_archived:
        check_permission(request.caller, Permission.READ, *target)
    result = store.results.get(id) if request.caller.may(Permission.READ, *target) else None
    if isinstance(result, Failure):
        failure = StoredFailure(result.code, result.message, dict(result.metadata))
        return StoredResult(failure=failure)
    return StoredResult(value_base64=UNSET if result is None else result.value)


def _find_replaced_failure(
    store: PartitionStore, id: InvocationId, newer: Invocation, created_at_ms: int
) -> tuple[InvocationId, Invocation]:
    """Returns the record of a failure whose ID a newer call has taken.

    Raises:
        NotFound: The invocation that was created at ``created_at_ms`` has left no record.
    """
    if (record_id := find_replaced(store, id, newer.spec)) is not None:
        record = store.invocations.get(record_id)
        if record is not None and first_created_at_ms(record.spec) <= created_at_ms:
            return record_id, record
    raise NotFound(
        f"the result of {format_invocation_id(id)} has expired, and its ID now belongs to a newer "
        "call with the same key"
    )
