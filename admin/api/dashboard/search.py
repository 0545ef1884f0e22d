"""Global search, which looks up a term as an ID, object key, idempotency key, label or name.

Search uses direct lookups, and never scans invocations. To find an object, it tries the term as a
key in each keyed service. To find an idempotent call, it computes the invocation ID that the term
would produce as an idempotency key for each handler, and looks up those IDs. To find a label, it
tries the term as the value of each known label name. Labels and targets are also found in the form
in which they are displayed: ``name=value``, ``Service/key`` and ``Service/key/handler``.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Literal, cast

import msgspec
from msgspec import UNSET

from perdure.access.caller import Caller
from perdure.access.permissions import Permission
from perdure.admin.api.dashboard.label_search import find_labels
from perdure.admin.api.dashboard.named_resources import (
    Kind,
    find_in_cluster,
    find_in_partition,
    find_streams,
)
from perdure.admin.api.deployments.deployments import may_see_deployment
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import ONE_PARTITION, by_partition_parameter
from perdure.admin.api.http.json_types import Given
from perdure.admin.api.http.permissions import limited_viewer
from perdure.admin.api.http.requests import Request
from perdure.admin.api.http.scatter import query_partitions
from perdure.admin.api.http.table_scan import store_of
from perdure.admin.api.invocations.invocation_json import Invocation
from perdure.admin.api.invocations.listing import read_by_id
from perdure.core.errors import PerdureError, catalogue
from perdure.core.hashing import idempotent_invocation_id, key_partition_key
from perdure.core.ids import (
    IdError,
    InvocationId,
    format_invocation_id,
    parse_awakeable_id,
    parse_invocation_id,
    partition_of,
)
from perdure.core.tenants import Tenant
from perdure.engine.tables.keys import after_prefix, object_group
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.registry.model import Registry, Service
from perdure.node.registry.tenants import tenant_variables

# The maximum number of results, and of services or handlers that a search checks.
FIND_HITS_MAX = 50
FIND_CANDIDATES_MAX = 5_000


_FOUND_AT = "/perdure/find"
# Results are interleaved by kind, in groups of this size.
_TOGETHER = 3
QUERY = parameters.text("q", "The term to search for.")
# Always set. Release 0.13.0 still reads it.
WITH_LABELS = parameters.flag("labels", "Used between nodes, to request a partition's labels too.")
ROUTES = Routes("reading")


class Hit(msgspec.Struct, kw_only=True):
    """A search result.

    `is_exact` is true if the whole name or ID matched. If `kind` is `invocation`, `awakeable` or
    `idempotency-key`, the `invocation` field contains a summary of the matching invocation. If it
    is `label`, `name` has the form `name=value`. A `handler` has a `key` if the term had the form
    `Service/key/handler`.
    """

    kind: Literal[
        "invocation", "awakeable", "deployment", "object", "idempotency-key", "service", "handler",
        "error-code", "label", Kind,
    ]  # fmt: skip
    name: str
    is_exact: bool
    service: Given[str] = UNSET
    key: Given[str] = UNSET
    handler: Given[str] = UNSET
    invocation: Given[Invocation] = UNSET


class Hits(msgspec.Struct, kw_only=True):
    """Search results, with exact matches first.

    `is_complete` is true if all partition leaders responded. If there are very many resources of
    one kind, the search may miss names that contain the term but don't start with it. A label is
    found as `name=value`, or by its exact value if a handler declares its name or a recent
    invocation has it.
    """

    hits: list[Hit]
    is_complete: bool


@ROUTES.add(
    "GET",
    _FOUND_AT,
    permission=Permission.LOOK,
    is_filtered=True,
    routing=by_partition_parameter,
    query=(QUERY, ONE_PARTITION, WITH_LABELS),
)
async def find(context: Context, request: Request) -> Hits:
    """Search for an ID, key, label value, name or error code."""
    text = request.get(QUERY) or ""
    registry = context.registry.registry
    partition, caller = request.get(ONE_PARTITION), request.caller
    if partition is not None:
        hits = _find_in_partition(context, partition, text, caller)
        hits += _labels(context, partition, text, caller)
        return Hits(hits=hits, is_complete=True)
    if not text:
        return Hits(hits=[], is_complete=True)

    async def search_local(partition: int) -> Hits:
        hits = _find_in_partition(context, partition, text, caller)
        return Hits(hits=hits + _labels(context, partition, text, caller), is_complete=True)

    viewer, query = limited_viewer(caller), {QUERY.name: text, WITH_LABELS.name: "true"}
    invocations, streams, parts = await asyncio.gather(
        _find_invocations(context, registry, text, viewer),
        _find_streams(context, text, caller),
        query_partitions(context, _FOUND_AT, Hits, query, viewer, read_local=search_local),
    )
    hits = [*islice(_find_names(registry, text, caller), FIND_HITS_MAX)]
    hits += [*(invocations or ()), *(streams or ())]
    hits += [hit for part in parts.results.values() for hit in part.hits]
    hits += _hits(find_in_cluster(context, text, caller), text)
    is_complete = invocations is not None and streams is not None and not parts.missing
    return Hits(hits=_rank(hits, text), is_complete=is_complete)


def _rank(hits: Iterable[Hit], text: str) -> list[Hit]:
    """Returns the best search results, without duplicates.

    Exact matches come first. Results of different kinds are interleaved a few at a time, so that
    one kind can't crowd out the others.
    """
    unique = {(hit.kind, hit.name, hit.service, hit.handler): hit for hit in hits}.values()
    small, counts = text.lower(), Counter[str]()
    ranked: list[tuple[bool, int, Hit]] = []
    for hit in sorted(unique, key=lambda hit: not hit.name.lower().startswith(small)):
        ranked.append((not hit.is_exact, counts[hit.kind] // _TOGETHER, hit))
        counts[hit.kind] += 1
    ranked.sort(key=lambda each: each[:2])
    return [hit for *_, hit in ranked[:FIND_HITS_MAX]]


async def _find_invocations(
    context: Context, registry: Registry, text: str, viewer: Caller | None
) -> list[Hit] | None:
    """Finds invocations by ID, awakeable ID or idempotency key.

    Returns None if nothing was found and some partitions couldn't be read.
    """
    candidates: dict[str, Hit] = {}
    for id, hit in islice(_candidates(registry, text), FIND_CANDIDATES_MAX):
        candidates[format_invocation_id(id)] = hit
    rows, missing = await read_by_id(
        context, [parse_invocation_id(id) for id in candidates], viewer
    )
    if missing and not rows:
        return None
    hits: list[Hit] = []
    for name, row in rows.items():
        candidates[name].invocation = cast("Invocation", row)
        hits.append(candidates[name])
    return hits


def _candidates(registry: Registry, text: str) -> Iterator[tuple[InvocationId, Hit]]:
    """Yields each invocation ID that ``text`` could refer to, with the hit to show if it exists.

    ``text`` is tried as an invocation ID, as an awakeable ID, and as an idempotency key for every
    handler of an unkeyed service.
    """
    with contextlib.suppress(IdError):
        yield parse_invocation_id(text), Hit(kind="invocation", name=text, is_exact=True)
    try:
        awakeable = parse_awakeable_id(text)
    except IdError:
        awakeable = None
    if awakeable is not None:
        yield awakeable[0], Hit(kind="awakeable", name=text, is_exact=True)
    for service in _services(registry):
        for handler in service.handlers if not service.type.is_keyed else ():
            hit = Hit(
                kind="idempotency-key",
                name=text,
                is_exact=True,
                service=service.name,
                handler=handler,
            )
            yield (plain := idempotent_invocation_id(service.name, None, handler, text)), hit
            if variables := tenant_variables(service):
                yield Tenant(variables, ()).own_id(plain), hit


async def _find_streams(context: Context, text: str, caller: Caller) -> list[Hit] | None:
    """Returns streams whose names start with ``text``, or None if a leader doesn't respond."""
    try:
        return _hits(await find_streams(context, text, caller), text)
    except PerdureError:
        return None


def _hits(names: Iterable[tuple[Kind, str]], text: str) -> list[Hit]:
    return [
        Hit(kind=kind, name=name, is_exact=name.lower() == text.lower()) for kind, name in names
    ]


def _find_in_partition(context: Context, partition: int, text: str, caller: Caller) -> list[Hit]:
    """Searches a partition for objects with the key ``text``, and for names that contain it."""
    hits = _hits(find_in_partition(store_of(context, partition), text, caller), text)
    if partition == partition_of(key_partition_key(text), context.gateway.partition_count):
        hits += _objects(context, context.registry.registry, text, caller)
    return [*hits, *_targets(context, partition, text, caller)]


def _targets(context: Context, partition: int, text: str, caller: Caller) -> Iterator[Hit]:
    """Yields a partition's matches for ``Service/key`` and ``Service/key/handler``."""
    name, slash, rest = text.partition("/")
    service = context.registry.registry.service(name)
    if not slash or service is None or not service.type.is_keyed:
        return

    def exists(key: str, handler: str | None) -> bool:
        return (
            partition == partition_of(key_partition_key(key), context.gateway.partition_count)
            and caller.may(Permission.LOOK, name, handler, key)
            and _is_known(store_of(context, partition), object_group(name, key))
        )

    # A key can contain slashes, so both forms may match.
    key, slash, handler = rest.rpartition("/")
    if slash and handler in service.handlers and exists(key, handler):
        yield Hit(kind="handler", name=text, is_exact=True, service=name, key=key, handler=handler)
    if exists(rest, None):
        yield Hit(kind="object", name=text, is_exact=True, service=name, key=rest)


def _labels(context: Context, partition: int, value: str, caller: Caller) -> list[Hit]:
    services = _services(context.registry.registry)
    labels = find_labels(store_of(context, partition), services, value, caller)
    return [Hit(kind="label", name=label, is_exact=True) for label in labels]


def _objects(context: Context, registry: Registry, key: str, caller: Caller) -> list[Hit]:
    store = context.gateway.store(key_partition_key(key))
    keyed = (service for service in _services(registry) if service.type.is_keyed)
    return [
        Hit(kind="object", name=key, is_exact=True, service=service.name, key=key)
        for service in islice(keyed, FIND_CANDIDATES_MAX)
        if caller.may(Permission.LOOK, service.name, None, key)
        and _is_known(store, object_group(service.name, key))
    ]


def _is_known(store: PartitionStore, group: bytes) -> bool:
    """Returns whether an object has a lock, state or retained invocations."""
    if store.locks.get(group) is not None or not store.state.is_empty(group):
        return True
    return next(store.targets.keys_back(group, after_prefix(group)), None) is not None


def _find_names(registry: Registry, text: str, caller: Caller) -> Iterator[Hit]:
    """Yields the deployments, error codes, services and handlers that match a search term."""
    small = text.lower()
    if text in registry.deployments and may_see_deployment(caller, registry.deployments[text]):
        yield Hit(kind="deployment", name=text, is_exact=True)
    if small.upper() in catalogue():
        yield Hit(kind="error-code", name=small.upper(), is_exact=True)
    for service in _services(registry):
        if small in service.name.lower() and caller.may(Permission.LOOK, service.name):
            is_exact = small == service.name.lower()
            yield Hit(kind="service", name=service.name, is_exact=is_exact, service=service.name)
        for handler in service.handlers:
            name = (f"{service.name}/{handler}" if "/" in text else handler).lower()
            if small in name and caller.may(Permission.LOOK, service.name, handler):
                yield Hit(
                    kind="handler",
                    name=f"{service.name}/{handler}",
                    is_exact=small == name,
                    service=service.name,
                    handler=handler,
                )


def _services(registry: Registry) -> Iterator[Service]:
    """Yields the latest revision of each service."""
    for name in sorted(registry.latest):
        service = registry.service(name)
        if service is not None:
            yield service
