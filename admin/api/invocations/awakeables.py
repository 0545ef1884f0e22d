"""Endpoints that let an operator complete an awakeable, and learn whether it was still pending.

The ingress accepts any number of answers and keeps the first, so that senders can retry.
"""

from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import by_invocation
from perdure.admin.api.http.requests import Request, parse_invocation
from perdure.core.errors import BadRequest, Conflict, NotFound
from perdure.core.ids import IdError, parse_awakeable_id, partition_key_of
from perdure.engine.invocations.notifications import FIRST_AWAKEABLE
from perdure.engine.tables.invocations import Completed
from perdure.engine.tables.journal import signal_suffix
from perdure.node.ingress.awakeables import make_signal, read_value

_AWAKEABLE_AT = "/perdure/invocations/{id}/awakeables/{awakeable}"
_ERRORS = (400, 404, 409, 503)
ROUTES = Routes("invocations")


@ROUTES.add(
    "POST",
    f"{_AWAKEABLE_AT}/resolve",
    permission=Permission.COMPLETE,
    routing=by_invocation,
    has_raw_body=True,
    errors=_ERRORS,
)
async def resolve_awakeable(context: Context, request: Request) -> None:
    """Resolve a pending awakeable. The body is the serialized value, usually JSON."""
    value = read_value(request.body, request.content_type or "")
    await _complete(context, request, value, is_resolve=True)


@ROUTES.add(
    "POST",
    f"{_AWAKEABLE_AT}/reject",
    permission=Permission.COMPLETE,
    routing=by_invocation,
    has_raw_body=True,
    errors=_ERRORS,
)
async def reject_awakeable(context: Context, request: Request) -> None:
    """Reject a pending awakeable. The body is the failure message."""
    await _complete(context, request, request.body or b"rejected by an operator", is_resolve=False)


async def _complete(context: Context, request: Request, body: bytes, *, is_resolve: bool) -> None:
    id_text, awakeable = request.parameters["id"], request.parameters["awakeable"]
    id = parse_invocation(id_text)
    try:
        owner, index = parse_awakeable_id(awakeable) or (None, 0)
    except IdError as error:
        raise BadRequest(f"{awakeable!r} is not a valid awakeable id: {error}") from error
    if owner != id or index < FIRST_AWAKEABLE:
        raise NotFound(f"{id_text} has no awakeable {awakeable}")
    store = context.gateway.store(partition_key_of(id))
    if (row := store.invocations.get(id)) is None:
        raise NotFound(f"there is no invocation {id_text}, or its result has expired")
    if store.notifications.get(id, signal_suffix(index)) is not None:
        raise Conflict("the awakeable is already completed")
    if isinstance(row, Completed):
        raise Conflict(f"{id_text} has completed, so it no longer waits for the awakeable")
    await context.propose(make_signal(id, index, is_resolve, body), partition_key_of(id))
