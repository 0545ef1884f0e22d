"""An endpoint that exports a journal as the protocol frames that a service would receive."""

from perdure.access.permissions import Permission
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import by_invocation
from perdure.admin.api.http.requests import Request, Response, parse_invocation
from perdure.admin.api.http.routes import Success
from perdure.admin.api.reruns.safety.compensations import read_saga
from perdure.admin.api.reruns.safety.failure_points import Obstacle
from perdure.admin.api.reruns.safety.stored_failures import read_failure
from perdure.core.errors import NotFound
from perdure.core.ids import InvocationId, format_invocation_id, partition_key_of
from perdure.engine.tables.invocations import Completed
from perdure.node.invoker.protocol.journal_replay import read_replay
from perdure.node.invoker.session.session_statistics import find_idle_wait
from perdure.node.registry.manifest import PROTOCOL_VERSION_MAX

_MEDIA_TYPE = "application/vnd.restate.invocation.v{}"
FROM = parameters.number(
    "from",
    "Return a page of up to 8 MiB that starts at this frame. Frame 0 is the StartMessage, whose "
    "`known_entries` is the number of frames that follow. Required for journals above 32 MiB.",
    0,
    1 << 32,
    None,
)
TO_FAILURE = parameters.flag(
    "to_failure",
    "End the journal of a failed invocation where it would continue. Returns 404 if there is no "
    "such point.",
)
ROUTES = Routes("reading")


@ROUTES.add(
    "GET",
    "/perdure/invocations/{id}/replay",
    permission=Permission.READ,
    routing=by_invocation,
    query=(FROM, TO_FAILURE),
    returns=(
        Success(
            200,
            meaning="Service protocol frames.",
            media_type=_MEDIA_TYPE.format(PROTOCOL_VERSION_MAX),
        ),
    ),
    errors=(400, 404, 409, 422, 503),
)
async def get_replay(context: Context, request: Request) -> Response:
    """Get an invocation's journal for replay. The media type contains the protocol version.

    The body consists of service protocol frames, from StartMessage to the last entry.
    """
    target = parse_invocation(request.parameters["id"])
    store = context.gateway.store(partition_key_of(target))
    idle_wait = find_idle_wait(context.gateway.session_of(target))
    cut = _find_cut(context, target) if request.get(TO_FAILURE) else None
    version, frames = await read_replay(
        store, context.registry.catalogue, target, request.get(FROM), idle_wait, cut
    )
    return Response(200, [(b"content-type", _MEDIA_TYPE.format(version).encode())], frames)


def _find_cut(context: Context, target: InvocationId) -> int | None:
    """Returns how many entries continuing would retain, or None if the invocation hasn't ended."""
    store = context.gateway.store(partition_key_of(target))
    row = store.invocations.get(target)
    if not isinstance(row, Completed):
        return None
    saga = read_saga(store, target, row)
    if saga.state == "resumable":  # A retry finishes the failed compensation first.
        return saga.entry + 1
    point = read_failure(context, target, row)
    if isinstance(point, Obstacle):
        raise NotFound(
            f"{format_invocation_id(target)} can't continue from its failure: omit to_failure to "
            "get the whole journal"
        )
    return point.cut
