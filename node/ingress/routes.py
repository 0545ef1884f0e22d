"""URL routing for the ingress: parses a request's path into a typed request.

Trailing slashes and repeated leading slashes are ignored. An empty segment in the middle is
significant: ``/Object//handler`` addresses the object whose key is empty. The type of the
registered service determines whether a key is expected. Keys, idempotency keys and scopes are
percent-decoded. Service and handler names are not, because they contain no characters that need
encoding.
"""

from collections.abc import Callable
from enum import Enum
from functools import lru_cache
from urllib.parse import unquote_to_bytes

import msgspec

from perdure.core.errors import BadRequest, MethodNotAllowed, NotFound
from perdure.core.hashing import idempotent_invocation_id, workflow_invocation_id
from perdure.core.host_names import HOST_PATH_PREFIX
from perdure.core.ids import IdError, InvocationId, parse_awakeable_id, parse_invocation_id
from perdure.node.registry.model import ServiceType
from perdure.proto.bulk_sends import VERB as SEND_MANY

# The number of slashes in the shortest and longest routes.
INGRESS_PATH_SLASHES_MIN = 2
INGRESS_PATH_SLASHES_MAX = 7


RESERVED = "perdure"
_RESTATE = "restate"
"""An alternative to the ``/perdure`` path prefix, for compatibility with Restate's clients."""
READY = "/ready"
"""The readiness probe. It can't clash with a call, whose path has at least two segments."""
HEALTH_PATHS = (READY, f"/{RESERVED}/health", f"/{_RESTATE}/health")
INVOCATIONS = f"/{RESERVED}/invocations/"
OTHER_PORT = "For the web UI and the admin API, use the admin port (9070 by default)"
_FETCH_VERBS = ("attach", "output", "status")
_ON_HOST = f"{HOST_PATH_PREFIX}/"
_SIGNAL_INDEX_MIN = 16
"""The lowest signal number of an awakeable. Lower ones are reserved, such as 1 for cancellation."""

_KNOWN_CALLS_MAX = 1_000
_KNOWN_MAX = 500  # only targets with fewer characters than this are cached

TypeOf = Callable[[str], ServiceType]
"""Returns the type of a registered service, or raises ``NotFound``."""


class Verb(Enum):
    """What a client wants to fetch about an invocation: its result, its status or its ID."""

    ATTACH = "attach"
    OUTPUT = "output"
    STATUS = "status"
    LOOKUP = "lookup"


class Call(msgspec.Struct, frozen=True):
    """A request to invoke a handler. A call waits for the result, and a send doesn't."""

    service: str
    handler: str
    # None for plain services.
    key: str | None
    is_send: bool
    scope: str | None = None


class BulkSend(msgspec.Struct, frozen=True):
    """A request to start one invocation for each input in the body."""

    send: Call


class KeyedCall(msgspec.Struct, frozen=True):
    """A call that is identified by its idempotency key. ``id`` is its ID without a tenant."""

    id: InvocationId
    service: str
    handler: str


class Fetch(msgspec.Struct, frozen=True):
    """A request for an invocation's result or status.

    With ``Verb.ATTACH``, the response waits until the invocation completes. With ``Verb.OUTPUT``,
    the response is immediate.
    """

    id: InvocationId | KeyedCall
    verb: Verb
    # True if ``id`` was derived from a workflow key, and refers to that key's latest use.
    is_key: bool = False


class FetchByBody(msgspec.Struct, frozen=True):
    """Like ``Fetch``, except that the invocation is identified in the body instead of the URL."""

    verb: Verb


class CompleteAwakeable(msgspec.Struct, frozen=True):
    """A request to resolve or reject an awakeable."""

    # The invocation and signal number. None for legacy IDs, which no invocation can be awaiting.
    target: tuple[InvocationId, int] | None
    is_resolve: bool


class Health(msgspec.Struct, frozen=True):
    """A health check request. The response lists the registered services."""


class Readiness(msgspec.Struct, frozen=True):
    """A readiness check, for platforms that can only reach the ingress port."""


Request = Call | BulkSend | Fetch | FetchByBody | CompleteAwakeable | Health | Readiness


class KnownCalls:
    """Caches the ``Call`` parsed from each URL, so that repeated requests skip routing.

    URLs containing an object or workflow key aren't cached, because they repeat less often. Parsing
    depends on the registered services, so the cache is cleared when those change.
    """

    def __init__(self) -> None:
        self._catalogue: object = None
        self._calls: dict[str, Call] = {}

    def get(self, target: str, catalogue: object) -> Call | None:
        """Returns the cached ``Call`` for the URL ``target``, or None on a cache miss.

        ``catalogue`` represents the registered services. If it has been replaced since the last
        lookup, the cache is cleared first.
        """
        if catalogue is not self._catalogue:
            self._catalogue = catalogue
            self._calls.clear()
        return self._calls.get(target)

    def add(self, target: str, call: Call) -> None:
        """Caches the ``Call`` that was parsed from the URL ``target``.

        Nothing is cached if the call has a key, the URL is too long or the cache is full. Use
        ``get`` first, because only that method clears outdated entries.
        """
        if call.key is None and len(self._calls) < _KNOWN_CALLS_MAX and len(target) < _KNOWN_MAX:
            self._calls[target] = call


def check_method(method: str, *methods: str, advice: str = "") -> None:
    """Raises ``MethodNotAllowed`` unless ``method`` is one of ``methods``."""
    if method not in methods:
        allowed = ", ".join(methods)
        raise MethodNotAllowed(f"this path accepts {allowed}, not {method}{advice}", allowed)


def parse_path(target: str, type_of: TypeOf) -> Request:
    """Parses a URL's raw path and query into a typed request.

    ``type_of`` looks up a service's type, which determines whether the path should contain a key.

    Raises:
        BadRequest: The path has the wrong shape, or a segment is malformed.
        NotFound: The route or service doesn't exist.
    """
    path = normalize(target).partition("?")[0]
    if path == READY:
        return Readiness()
    if path.startswith(_ON_HOST):
        path = path.removeprefix(HOST_PATH_PREFIX)
    segments = _segments(path)
    first = segments[0]
    if first in _PREFIXES:
        route = _PREFIXES[first].get(segments[1])
        if route is None:
            raise NotFound(f"there is no route /{first}/{segments[1]} on the ingress. {OTHER_PORT}")
        return route(segments[2:], type_of)
    if first == "openapi":
        raise NotFound("OpenAPI documents are served on the admin port: /services/{name}/openapi")
    return _short_call(segments, type_of)


def is_change(target: str) -> bool:
    """Returns whether ``target`` is a URL for cancelling or signalling an invocation."""
    verb = normalize(target).partition("?")[0].rpartition("/")[2]
    return target.startswith(INVOCATIONS) and verb not in _FETCH_VERBS


@lru_cache(maxsize=128)  # called twice per request, and targets often repeat
def normalize(target: str) -> str:
    """Reduces a request's URL to the form ``/path?query``.

    Any scheme and host are removed, as are extra slashes at either end of the path.
    """
    path, mark, query = target.partition("?")
    if not path.startswith("/") and "://" in path:
        # Proxies send the absolute form.
        path = path.partition("://")[2].partition("/")[2]
    return f"/{path.strip('/')}{mark}{query}"


def decode_segment(raw: str) -> str:
    """Percent-decodes a key or scope, leaving ``+`` and malformed escapes unchanged.

    Raises:
        BadRequest: The decoded bytes are not valid UTF-8.
    """
    if "%" not in raw and raw.isascii():
        return raw
    try:
        return unquote_to_bytes(raw.encode("latin-1")).decode()
    except UnicodeDecodeError as error:
        raise BadRequest(f"path segment {raw!r} is not UTF-8 after percent-decoding") from error


def parse_id(text: str) -> InvocationId:
    """Parses a client-supplied invocation ID.

    Raises:
        BadRequest: The ID is malformed.
    """
    try:
        return parse_invocation_id(text)
    except IdError as error:
        raise BadRequest(f"{text!r} is not an invocation id: {error}") from error


def _segments(path: str) -> list[str]:
    if not INGRESS_PATH_SLASHES_MIN <= path.count("/") <= INGRESS_PATH_SLASHES_MAX:
        raise BadRequest(
            "bad path: call a handler at /{service}/{handler} or /{service}/{key}/{handler}, or "
            f"use one of the routes under /{RESERVED}. {OTHER_PORT}"
        )
    return path[1:].split("/")


# --- Calls --------------------------------------------------------------------------------------


def _short_call(segments: list[str], type_of: TypeOf) -> Call | BulkSend:
    """Parses the short form of a call: ``/{service}[/{key}]/{handler}[/send|/send-many]``."""
    service = segments[0]
    is_keyed = type_of(service).is_keyed
    size = 3 if is_keyed else 2
    is_send = len(segments) == size + 1 and segments[-1] in ("send", SEND_MANY)
    if len(segments) != size and not is_send:
        form = f"/{service}/{{key}}/{{handler}}" if is_keyed else f"/{service}/{{handler}}"
        raise BadRequest(f"bad path: expected {form}, or the same followed by /send")
    key = decode_segment(segments[1]) if is_keyed else None
    call = Call(service, segments[size - 1], key, is_send)
    return BulkSend(call) if is_send and segments[-1] == SEND_MANY else call


def _call(rest: list[str], type_of: TypeOf) -> Call:
    return _long_call(rest, type_of, is_send=False, scope=None)


def _send(rest: list[str], type_of: TypeOf) -> Call:
    return _long_call(rest, type_of, is_send=True, scope=None)


def _send_many(rest: list[str], type_of: TypeOf) -> BulkSend:
    return BulkSend(_send(rest, type_of))


def _scoped(rest: list[str], type_of: TypeOf) -> Call | BulkSend:
    if len(rest) < 2:
        raise BadRequest(f"bad path: expected /{RESERVED}/scope/{{scope}}/call|send/…")
    if rest[1] == SEND_MANY:
        return BulkSend(_long_call(rest[2:], type_of, is_send=True, scope=rest[0]))
    if rest[1] not in ("call", "send"):
        raise BadRequest(f"bad path: {rest[1]!r} is not supported in a scope; use call or send")
    return _long_call(rest[2:], type_of, rest[1] == "send", rest[0])


def _long_call(rest: list[str], type_of: TypeOf, is_send: bool, scope: str | None) -> Call:
    """Parses ``{service}[/{key}]/{handler}`` after a prefix such as ``/perdure/call``."""
    if not rest:
        raise BadRequest("bad path: expected a service and a handler after the verb")
    is_keyed = type_of(rest[0]).is_keyed
    if len(rest) != (3 if is_keyed else 2):
        form = "{service}/{key}/{handler}" if is_keyed else "{service}/{handler}"
        raise BadRequest(f"bad path: expected {form} after the verb, and nothing else")
    key = decode_segment(rest[1]) if is_keyed else None
    if scope is not None:
        scope = decode_segment(scope)
    return Call(rest[0], rest[-1], key, is_send, scope)


# --- Existing invocations -----------------------------------------------------------------------


def _invocation(rest: list[str], type_of: TypeOf) -> Fetch:
    """Parses a path that asks for an invocation's result or status.

    ``rest`` holds the segments after the route's prefix. The accepted forms are ``{id}/{verb}`` and
    ``{service}[/{key}]/{handler}/{idempotency key}/{verb}``.
    """
    if len(rest) == 2:
        verb = _parse_verb(rest[1])
        return Fetch(parse_id(rest[0]), verb)
    if len(rest) < 2:
        raise BadRequest(
            f"bad path: expected /{RESERVED}/invocations/{{id}}/attach|output|status. {OTHER_PORT}"
        )
    is_keyed = type_of(rest[0]).is_keyed
    if len(rest) != (5 if is_keyed else 4):
        form = "{service}/{key}/{handler}" if is_keyed else "{service}/{handler}"
        raise BadRequest(f"bad path: expected {form}/{{idempotency key}}/attach|output|status")
    verb = _parse_verb(rest[-1])
    key = decode_segment(rest[1]) if is_keyed else None
    idempotency_key = decode_segment(rest[-2])
    id = idempotent_invocation_id(rest[0], key, rest[-3], idempotency_key)
    return Fetch(KeyedCall(id, rest[0], rest[-3]), verb)


def _workflow(rest: list[str], type_of: TypeOf) -> Fetch:
    if len(rest) != 3:
        raise BadRequest(
            f"bad path: expected /{RESERVED}/workflow/{{name}}/{{key}}/attach|output|status"
        )
    verb = _parse_verb(rest[2])
    return Fetch(workflow_invocation_id(rest[0], decode_segment(rest[1])), verb, is_key=True)


def _attach(rest: list[str], type_of: TypeOf) -> Fetch | FetchByBody:
    return _by_id_or_body(rest, Verb.ATTACH)


def _output(rest: list[str], type_of: TypeOf) -> Fetch | FetchByBody:
    return _by_id_or_body(rest, Verb.OUTPUT)


def _status(rest: list[str], type_of: TypeOf) -> Fetch | FetchByBody:
    return _by_id_or_body(rest, Verb.STATUS)


def _lookup(rest: list[str], type_of: TypeOf) -> FetchByBody:
    if rest:
        raise BadRequest(f"bad path: expected /{RESERVED}/lookup, and the target in the body")
    return FetchByBody(Verb.LOOKUP)


def _by_id_or_body(rest: list[str], verb: Verb) -> Fetch | FetchByBody:
    if not rest:
        return FetchByBody(verb)
    if len(rest) > 1:
        raise BadRequest(f"bad path: expected /{RESERVED}/{verb.value}/{{invocation id}}")
    return Fetch(parse_id(rest[0]), verb)


def _parse_verb(text: str) -> Verb:
    if text in _FETCH_VERBS:
        return Verb(text)
    raise NotFound(
        f"{text!r} is not a valid operation for an invocation: use attach, output or status"
    )


# --- Other routes -------------------------------------------------------------------------------


def _awakeable(rest: list[str], type_of: TypeOf) -> CompleteAwakeable:
    if len(rest) != 2:
        raise BadRequest(f"bad path: expected /{RESERVED}/awakeables/{{id}}/resolve|reject")
    if rest[1] not in ("resolve", "reject"):
        raise NotFound(
            f"{rest[1]!r} is not a valid operation for an awakeable: use resolve or reject"
        )
    try:
        target = parse_awakeable_id(rest[0])
    except IdError as error:
        raise BadRequest(
            f"{rest[0]!r} is not a valid awakeable id: {error}. Use a complete id starting with "
            "sign_1, as shown by `perdure invocations describe` for the waiting invocation"
        ) from error
    if target is not None and target[1] < _SIGNAL_INDEX_MIN:
        raise BadRequest(f"{rest[0]!r} refers to signal {target[1]}, which is not an awakeable")
    return CompleteAwakeable(target, rest[1] == "resolve")


def _health(rest: list[str], type_of: TypeOf) -> Health:
    return Health()


_RESERVED_ROUTES: dict[str, Callable[[list[str], TypeOf], Request]] = {
    "call": _call,
    "send": _send,
    SEND_MANY: _send_many,
    "scope": _scoped,
    "invocation": _invocation,
    "workflow": _workflow,
    "attach": _attach,
    "output": _output,
    "status": _status,
    "lookup": _lookup,
    "awakeables": _awakeable,
    "a": _awakeable,
    "health": _health,
}
_PREFIXES = {RESERVED: {**_RESERVED_ROUTES, "invocations": _invocation}, _RESTATE: _RESERVED_ROUTES}
