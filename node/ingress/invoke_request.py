"""Converts an HTTP request into a validated ``Invoke`` command.

Don't reorder the checks. A request with several problems gets only the first error, so the order is
part of the public interface.
"""

from collections.abc import Callable, Mapping
from functools import lru_cache
from itertools import compress
from typing import Protocol
from urllib.parse import parse_qsl

from perdure.access.recorded_headers import RecordedHeaders
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import BadRequest, MethodNotAllowed
from perdure.core.hashing import service_bucket_partition_key
from perdure.core.host_names import HOST_HEADER
from perdure.core.releases import RELEASE_HEADER
from perdure.engine.commands.commands import Invoke
from perdure.engine.pools.scopes import ScopeError, check_scope
from perdure.engine.tables.invocations import (
    HandlerKind,
    Source,
    SourceKind,
)
from perdure.node.ingress.content_types import check_input
from perdure.node.ingress.delays import parse_delay_ms
from perdure.node.ingress.routes import Call, normalize
from perdure.node.registry import calls, unique
from perdure.node.registry.call_options import OPTION_HEADERS
from perdure.node.registry.callee import find_long_key
from perdure.node.registry.calls import HandlerCall, read_flow
from perdure.node.registry.catalogue import Route
from perdure.node.registry.coalescing import CoalescingRule
from perdure.node.registry.pool_members import HandlerPools
from perdure.proto.automatic_keys import is_automatic
from perdure.proto.input_declarations import SENDER_HEADER, is_same
from perdure.proto.workflow_keys import describe_empty_key
from perdure.web.codec_interface import Headers
from perdure.web.header_fields import combine, decode_text

PATH_HEADER = "x-restate-ingress-path"
METHODS = ("GET", "POST")
PRIORITY_HEADER = "x-perdure-urgency"
QUERY_HEADER = "x-perdure-query"
"""A header that makes a reusable workflow treat a one-way call like a request-response call.

The pytest fixture needs this, because it submits every call as a one-way call.
"""
_NOT_FORWARDED = frozenset(
    {
        "connection",
        "host",
        "idempotency-key",
        "idempotency-expires",
        PRIORITY_HEADER,
        QUERY_HEADER,
        HOST_HEADER,
        RELEASE_HEADER,
    }
)
_RESERVED_PREFIXES = ("x-restate-", "x-perdure-schedule", "x-perdure-planned-at")
"""Handlers trust these headers, so only the server may set them."""
_ONLY_SENDS_DELAY = (
    "delay is for sends only: a call waits for its result, so it always starts immediately"
)
_REQUEST_BITS = 48
_SOURCE = Source(SourceKind.INGRESS)
_NO_QUERY: dict[str, str] = {}


class HttpRequest(Protocol):
    """The parts of an HTTP request that are needed to build an ``Invoke`` command.

    ``target`` is the raw path and query string. Header names are in lower case.
    """

    @property
    def method(self) -> str: ...

    @property
    def target(self) -> str: ...

    @property
    def headers(self) -> Headers: ...

    @property
    def body(self) -> bytes: ...


def make_invoke(
    call: Call,
    route: Route,
    request: HttpRequest,
    recorded: RecordedHeaders,
    clock: Clock,
    entropy: Entropy,
    rule: CoalescingRule | None = None,
    choose_partition_key: Callable[[str, int], int] = service_bucket_partition_key,
    pools: HandlerPools | None = None,
) -> Invoke:
    """Validates a call, and returns the ``Invoke`` command that starts its invocation.

    ``rule`` is set if the handler debounces or batches its calls, and ``pools`` if it has shared
    pools. For ``choose_partition_key``, see ``new_invocation_id``.

    Raises:
        BadRequest, MethodNotAllowed: The request is invalid.
    """
    kind, fields = route.handler.kind, _read_headers(route, request)
    idempotency_key = fields.get("idempotency-key")
    if kind == HandlerKind.WORKFLOW_RUN and not route.reusable_kind:
        idempotency_key = _drop_automatic_key(idempotency_key)
    _check_callable(call, route, idempotency_key is not None)
    if request.method not in METHODS:
        raise MethodNotAllowed(
            f"handlers are called with POST or GET, not {request.method}", ", ".join(METHODS)
        )
    check_input(route.handler, fields.get("content-type"), request.body)
    query = _query(request.target) if "?" in request.target else _NO_QUERY
    delay_ms = parse_delay_ms(query["delay"]) if "delay" in query else None
    limit_key = fields.get("x-restate-limit-key", query.get("limit-key", ""))
    has_flow = call.scope is not None or limit_key or PRIORITY_HEADER in fields
    flow = read_flow(call.scope, limit_key, fields.get(PRIORITY_HEADER)) if has_flow else None
    if delay_ms is not None and not call.is_send:
        raise BadRequest(_ONLY_SENDS_DELAY)
    if (problem := find_long_key(call.key, idempotency_key)) is not None:
        raise BadRequest(problem)
    if rule is not None:
        _check_coalesced(call, rule, idempotency_key, delay_ms is not None)
    handler_call = HandlerCall(
        service=call.service,
        handler=call.handler,
        key=call.key,
        input=request.body,
        headers=_forwarded(request.target, recorded.select(fields)) + _always_recorded(fields),
        idempotency_key=idempotency_key,
        execute_at_ms=0 if delay_ms is None else clock.now_ms() + delay_ms,
        flow=flow,
        is_query=not call.is_send or QUERY_HEADER in fields,
    )
    made = calls.make_invoke(
        route, handler_call, _source(kind, entropy), clock, entropy, rule, choose_partition_key
    )
    if unique.HEADER in fields or unique.METADATA in route.handler.metadata:
        made = unique.claim_key(made, route.handler, fields, request.body)
    if route.call_options is not None or not OPTION_HEADERS.isdisjoint(fields):
        made = calls.add_options(made, route, fields, request.body, clock.now_ms())
    return made if pools is None else calls.enter_pools(made, pools, fields, request.body)


def _read_headers(route: Route, request: HttpRequest) -> dict[str, str]:
    fields = combine(request.headers)
    # The sender's declaration is worth storing only if it differs from the handler's.
    if SENDER_HEADER in fields and (
        not route.inputs or is_same(fields[SENDER_HEADER], route.inputs[-1].declared)
    ):
        del fields[SENDER_HEADER]
    return fields


def _check_coalesced(call: Call, rule: CoalescingRule, key: str | None, is_delayed: bool) -> None:
    has_key = key is not None and not is_automatic(key)
    problem = rule.find_problem(has_idempotency_key=has_key, is_delayed=is_delayed)
    if problem is not None:
        raise BadRequest(f"{call.service}/{call.handler}: {problem}")


def _drop_automatic_key(key: str | None) -> str | None:
    """Discards an idempotency key that the client generated automatically.

    Returns None for such a key, and ``key`` otherwise. A workflow rejects idempotency keys unless
    it is reusable. An outdated client may still treat the workflow as reusable, so its calls would
    fail if the key were kept.
    """
    return None if key is not None and is_automatic(key) else key


def _source(kind: int, entropy: Entropy) -> Source:
    if kind != HandlerKind.WORKFLOW_RUN:
        return _SOURCE
    # A second run of a workflow is an error for its caller. The random number distinguishes it from
    # a command that was appended twice.
    return Source(SourceKind.INGRESS, request=entropy.bits(_REQUEST_BITS))


def _forwarded(target: str, fields: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Returns the request headers to pass to the handler, adding ``x-restate-ingress-path``."""
    path = normalize(target)
    if not path.isascii():
        path = decode_text(path.encode("latin-1"))
    return (PATH_HEADER, path), *compress(fields.items(), map(_is_forwarded, fields))


def _always_recorded(fields: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Returns the priority and host headers, which are always stored with the invocation.

    The ``ingress.headers-not-recorded`` setting doesn't apply to them. The node needs both later to
    assign worker slots and to handle reruns and batches.
    """
    if PRIORITY_HEADER in fields or HOST_HEADER in fields:
        names = (PRIORITY_HEADER, HOST_HEADER)
        return tuple((name, fields[name]) for name in names if name in fields)
    return ()


@lru_cache(maxsize=1024)  # clients keep sending the same header names
def _is_forwarded(name: str) -> bool:
    return name not in _NOT_FORWARDED and not name.startswith(_RESERVED_PREFIXES)


def _query(target: str) -> dict[str, str]:
    """Returns the first value of each query parameter, with names in lower case."""
    _, mark, text = target.partition("?")
    parameters: dict[str, str] = {}
    if mark:
        for name, value in parse_qsl(text, keep_blank_values=True):
            parameters.setdefault(name.lower(), value)
    return parameters


def _check_callable(call: Call, route: Route, has_idempotency_key: bool) -> None:
    if not route.effective.public:
        raise BadRequest(
            f"{call.service}/{call.handler} is private: only other handlers may call it"
        )
    if not route.is_supported:
        raise BadRequest(
            f"service {call.service!r} is on deployment {route.deployment_id}, with a protocol "
            "version that is no longer supported: register it with a newer SDK"
        )
    if (
        has_idempotency_key
        and route.handler.kind == HandlerKind.WORKFLOW_RUN
        and not route.reusable_kind
    ):
        raise BadRequest("a workflow runs once per key, so it doesn't accept an idempotency-key")
    if call.key == "" and route.refuses_empty_key:
        raise BadRequest(describe_empty_key(call.service))
    if call.scope is not None:
        try:
            check_scope(call.scope)
        except ScopeError as error:
            raise BadRequest(str(error)) from error
