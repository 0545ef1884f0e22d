"""Decides whether a run without a report on its sagas may have left work that still stands.

That depends on whether its handler has ever opened a saga, in any partition. If its journal is
gone, the handlers that it may have called count too.
"""

from collections.abc import Collection

import msgspec

from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import by_partition_parameter
from perdure.admin.api.http.requests import Request
from perdure.admin.api.http.scatter import query_partitions
from perdure.admin.api.http.table_scan import store_of
from perdure.admin.api.reruns.safety.descendants import Survey
from perdure.core.ids import PartitionId
from perdure.engine.tables.saga_handlers import (
    RUNS_ONCE,
    handler_digest,
    list_handler_calls,
    list_saga_handlers,
)
from perdure.node.registry.catalogue import Catalogue

_PATH = "/internal/retries/saga-handlers"
ROUTES = Routes("invocations")


class SagaHandlers(msgspec.Struct, frozen=True):
    """The handlers that have opened a saga. `is_complete` is false if a partition is missing.

    `calls` pairs each handler with those that it has called, since apply version 13.
    """

    digests: tuple[str, ...] = ()
    is_complete: bool = False
    calls: tuple[tuple[str, str], ...] = ()


@ROUTES.add(
    "GET", _PATH, permission=Permission.LOOK, routing=by_partition_parameter, errors=(400, 503)
)
async def get_saga_handlers(context: Context, request: Request) -> SagaHandlers:
    """List the handlers that have ever opened a saga. Used by bulk retries."""
    return await read_saga_handlers(context, dict(request.query))


async def read_saga_handlers(context: Context, query: dict[str, str]) -> SagaHandlers:
    """Combines the sets of all partitions, unless ``query`` selects one."""

    async def read(partition: int) -> SagaHandlers:
        store = store_of(context, PartitionId(partition))
        return SagaHandlers((*list_saga_handlers(store),), True, (*list_handler_calls(store),))

    parts = await query_partitions(context, _PATH, SagaHandlers, query, read_local=read)
    digests = {digest for part in parts.results.values() for digest in part.digests}
    calls = {call for part in parts.results.values() for call in part.calls}
    return SagaHandlers((*sorted(digests),), not parts.missing, (*sorted(calls),))


def may_hide_saga(work: Survey, known: SagaHandlers, catalogue: Catalogue) -> bool:
    """Returns whether any of the surveyed runs may have had a saga that nothing reports."""
    # A failure may have come from a nested call, which can no longer be found.
    handlers = work.unreported | _list_programs(work.lost_failures, catalogue)
    digests = {*map(handler_digest, handlers), *_list_callees(work.lost_callers, known)}
    if not digests.isdisjoint(known.digests):
        return True
    routes = (catalogue.latest(*each.rsplit("/", 1)) for each in handlers)
    return not known.is_complete and any(each is None or each.is_perdure_sdk for each in routes)


def may_hide_unique_calls(handlers: Collection[str], known: SagaHandlers) -> bool:
    """Returns whether expired runs of ``handlers`` may have led to a call that runs only once."""
    if handlers and not known.is_complete:
        return True
    return handler_digest(RUNS_ONCE) in _list_callees(handlers, known)


def _list_callees(handlers: Collection[str], known: SagaHandlers) -> set[str]:
    """Returns the digests of ``handlers``, and of all that they have called at any depth."""
    found: set[str] = set()
    callers = {*map(handler_digest, handlers)}
    while callers:
        found |= callers
        callers = {callee for caller, callee in known.calls if caller in callers} - found
    return found


def _list_programs(handlers: Collection[str], catalogue: Catalogue) -> set[str]:
    """Returns all handlers that are deployed together with any of ``handlers``."""
    registry = catalogue.registry
    ids = {registry.latest.get(each.rpartition("/")[0]) for each in handlers}
    return {
        f"{service.name}/{name}"
        for id in filter(None, ids)
        for service in registry.deployments[id].services.values()
        for name in service.handlers
    }
