"""A proxy that lets the web UI and the CLI send calls and signals through the node's own ingress.

A page may send requests only to its own origin, so the admin port forwards these calls with their
headers. Responses are sandboxed, so that a browser won't execute their content.
"""

from functools import partial
from urllib.parse import quote

from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.requests import Request, Response
from perdure.admin.api.http.routes import Success
from perdure.admin.api.invocations.misspellings import check_spelling
from perdure.core.errors import Unreachable
from perdure.web.buffered_response import fetch
from perdure.web.in_process import InProcessServer
from perdure.web.request_stream import StreamFailure

_CALLED_AT = "/perdure/call"
_SCOPED_AT = "/perdure/scope"
# These headers are meant for the admin port, and aren't forwarded.
_KEPT_BACK = (b"cookie", b"origin", b"referer")
_SANDBOX = [
    (b"content-security-policy", b"sandbox; default-src 'none'"),
    (b"x-content-type-options", b"nosniff"),
]
ROUTES = Routes("invocations")


async def call_handler(context: Context, request: Request) -> Response:
    """Call a handler through the node's ingress, forwarding this request's headers and query.

    The rest of the path is the same as on the ingress, and can include a key and `/send`.
    """
    path, _, query = request.target.partition(_CALLED_AT)[2].partition("?")
    if "key" in request.parameters:
        before, _, *after = path.removeprefix("/").split("/")
        path = "/".join(("", before, quote(request.parameters["key"], safe=""), *after))
    # Without a key, `{service}/{handler}/send` matches the route that has one.
    service, key, handler = map(request.parameters.get, ("service", "key", "handler"))
    if service and (found := context.registry.registry.service(service)):
        names = (key, handler) if found.type.is_keyed else (None, key or handler)
        check_spelling(request, found, *names)
    return await _forward(context, request, request.method, f"{path}?{query}" if query else path)


async def call_in_scope(context: Context, request: Request) -> Response:
    """Call a handler in a scope through the node's ingress. `mode` is `call` or `send`."""
    given = request.parameters
    if service := context.registry.registry.service(given["service"]):
        check_spelling(request, service, given.get("key"), given["handler"])
    names = ("scope", "mode", "service", "key", "handler")
    path = "/".join(quote(given[name], safe="") for name in names if name in given)
    query = request.target.partition("?")[2]
    return await _forward(context, request, "POST", f"{_SCOPED_AT}/{path}?{query}".rstrip("?"))


async def send_signal(context: Context, request: Request) -> Response:
    """Send a signal through the node's ingress. The body is its value or failure message."""
    id, name = (quote(request.parameters[each], safe="") for each in ("id", "name"))
    verb = request.target.partition("?")[0].rstrip("/").rpartition("/")[2]
    # The ingress rejects a PUT if it would have to ignore the idempotency key.
    method = "PUT" if b"idempotency-key" in dict(request.headers) else "POST"
    target = f"/perdure/invocations/{id}/signals/{name}/{verb}"
    return await _forward(context, request, method, target)


async def _forward(context: Context, request: Request, method: str, target: str) -> Response:
    headers = [field for field in request.headers if field[0] not in _KEPT_BACK]
    ingress = InProcessServer(context.ingress, caller=request.caller)
    open_stream = partial(ingress.open, method, target, headers)
    response = await fetch(open_stream, request.body)
    if isinstance(response, StreamFailure):
        raise Unreachable(f"the ingress did not respond: {response.message}")
    return Response(response.status, [*response.headers, *_SANDBOX], response.body)


for _path, _id, _endpoint in (
    (_CALLED_AT + "/{service}/{handler}", "call_handler", call_handler),
    (_CALLED_AT + "/{service}/{key}/{handler}", "call_object_handler", call_handler),
    (_CALLED_AT + "/{service}/{key}/{handler}/{mode}", "send_to_object_handler", call_handler),
    (_SCOPED_AT + "/{scope}/{mode}/{service}/{handler}", "call_in_scope", call_in_scope),
    (_SCOPED_AT + "/{scope}/{mode}/{service}/{key}/{handler}", "call_key_in_scope", call_in_scope),
):
    ROUTES.add(
        "POST",
        _path,
        permission=Permission.CALL,
        is_filtered=True,
        has_raw_body=True,
        has_raw_query=True,
        returns=(
            Success(200, meaning="The handler's result or, for a send, the new invocation."),
            Success(202, meaning="The invocation was sent."),
        ),
        id=_id,
    )(_endpoint)

for _verb in ("resolve", "reject"):
    ROUTES.add(
        "POST",
        f"/perdure/signals/{{id}}/{{name}}/{_verb}",
        permission=Permission.COMPLETE,
        is_filtered=True,
        has_raw_body=True,
        returns=(Success(202, meaning="The signal was sent."),),
        id=f"{_verb}_signal",
    )(send_signal)
