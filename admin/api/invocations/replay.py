"""An endpoint that exports a journal as the protocol frames that a service would receive."""

from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import by_invocation
from perdure.admin.api.http.requests import Request, Response, parse_invocation
from perdure.admin.api.http.routes import Success
from perdure.core.ids import partition_key_of
from perdure.node.access.permissions import Permission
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
ROUTES = Routes("reading")


@ROUTES.add(
    "GET",
    "/perdure/invocations/{id}/replay",
    permission=Permission.READ,
    routing=by_invocation,
    query=(FROM,),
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
    version, frames = await read_replay(
        store, context.registry.catalogue, target, request.get(FROM), idle_wait
    )
    return Response(200, [(b"content-type", _MEDIA_TYPE.format(version).encode())], frames)
