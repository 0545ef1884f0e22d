"""Reports whether new versions fail more often than the last good ones.

The leader of partition 0 collects every node's counts and judges them. See ``admin/rollouts``.
"""

import asyncio
from contextlib import suppress

from msgspec.structs import replace

from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import (
    ONE_PARTITION,
    by_partition_parameter,
    on_receiving_node,
)
from perdure.admin.api.http.requests import Request
from perdure.admin.api.http.scatter import query_other_nodes, query_partitions
from perdure.admin.rollouts.findings import Rollouts
from perdure.admin.rollouts.ledger import Ledger
from perdure.admin.rollouts.rates import Tally
from perdure.admin.rollouts.reports import HandlerCalls, NodeCalls
from perdure.admin.rollouts.versions import group_versions
from perdure.core.errors import PerdureError
from perdure.core.ids import PartitionId
from perdure.core.structured_logging import logger
from perdure.engine.commands.apply_version import WITHDRAWN_VERSIONS
from perdure.node.registry.versions import find_version, is_program

log = logger("admin")

ROUTES = Routes("deployments")
ROUND_MS = 2_000
# While there is nothing to compare, an idle cluster is left alone for this many rounds.
_SKIPPED_ROUNDS_MAX = 14
_ROLLOUTS_AT, _CALLS_AT = "/perdure/rollouts", "/perdure/rollouts/calls"
_JUDGE = PartitionId(0)
# How long to wait for another node, or for the metadata store.
_WAIT_S = 1.5


@ROUTES.add(
    "GET",
    _ROLLOUTS_AT,
    permission=Permission.LOOK,
    is_filtered=True,
    routing=by_partition_parameter,
)
async def list_rollouts(context: Context, request: Request) -> Rollouts:
    """Report whether each current version fails more often than the last good version."""
    is_forwarded = request.get(ONE_PARTITION) == _JUDGE
    found = await (_judge(context) if is_forwarded else find_rollouts(context))
    visible = [
        each
        for each in found.rollouts
        if all(request.caller.may(Permission.LOOK, service) for service in each.services)
    ]
    return replace(found, rollouts=visible)


@ROUTES.add("GET", _CALLS_AT, permission=Permission.LOOK, routing=on_receiving_node)
async def get_version_calls(context: Context, request: Request) -> NodeCalls:
    """Get this node's call counts by deployment. Nodes use this to judge new versions."""
    return _report(context)


async def find_rollouts(context: Context) -> Rollouts:
    """Returns fresh verdicts for the whole cluster, or just the versions if there is no judge."""
    parts = await query_partitions(
        context,
        _ROLLOUTS_AT,
        Rollouts,
        {},
        partitions=[_JUDGE],
        read_local=lambda _: _judge(context),
    )
    return parts.results.get(_JUDGE) or _unjudged(context)


async def judge_forever(context: Context) -> None:
    """Keeps the verdicts of the status and the metrics up to date, until cancelled."""
    judged_registry, skipped = None, 0
    while True:
        await asyncio.sleep(ROUND_MS / 1000)
        if context.forwarder.is_local(_JUDGE):
            registry, verdicts = context.registry.registry, context.judge.verdicts
            is_calm = registry is judged_registry and not _has_comparison(verdicts)
            is_calm &= not context.judge.mixed
            skipped = skipped + 1 if is_calm and skipped < _SKIPPED_ROUNDS_MAX else 0
            if not skipped:
                judged_registry = registry
                await _judge(context)
        else:
            async with context.judge.lock:
                context.judge.resign()


def _has_comparison(verdicts: Rollouts) -> bool:
    """Returns whether new calls could change a verdict, rather than only add to a baseline."""
    return not verdicts.is_complete or any(e.previous or e.failing for e in verdicts.rollouts)


async def save_before_stopping(context: Context) -> None:
    """Stores the latest calls, which are the baseline if the node restarts with new code."""
    if context.forwarder.is_local(_JUDGE):
        with suppress(TimeoutError):
            async with asyncio.timeout(_WAIT_S):
                await _judge(context, is_final=True)


async def _judge(context: Context, *, is_final: bool = False) -> Rollouts:
    judge = context.judge
    async with judge.lock:
        try:
            async with asyncio.timeout(_WAIT_S):
                await judge.load()
        except (PerdureError, TimeoutError) as error:
            log.debug("version.check.skipped", reason=error)
            return _unjudged(context)
        others = await query_other_nodes(context, _CALLS_AT, NodeCalls, {}, timeout_s=_WAIT_S)
        reports, now_ms = [_report(context), *others.results.values()], context.clock.now_ms()
        judge.update(context.registry.registry, reports, now_ms, is_complete=not others.failed)
        try:
            # Release 0.13.0 would count each write as a change that its backup lacks.
            context.gateway.check_version(WITHDRAWN_VERSIONS, "stored baselines")
            async with asyncio.timeout(_WAIT_S):
                await judge.save(now_ms, is_final=is_final)
        except (PerdureError, TimeoutError) as error:
            log.debug("version.check.unsaved", reason=error)
        return judge.verdicts


def _unjudged(context: Context) -> Rollouts:
    versions = group_versions(context.registry.registry)
    return Rollouts(Ledger().judge(versions, ()), is_complete=False)


def _report(context: Context) -> NodeCalls:
    registry, counts = context.registry.registry, context.activity.versions
    counts.keep(registry.deployments)
    chosen = {find_version(registry, name, context.registry.presence) for name in registry.latest}
    staffed = {each.deployment for each in context.processes()}
    withdrawn = {id for id, each in registry.deployments.items() if each.is_withdrawn}
    routed = {
        id
        for id in chosen
        if id is not None and (id in staffed or not is_program(registry.deployments[id]))
    }
    own = {e.deployment for e in context.processes() if e.is_supervised and not e.is_draining}
    return NodeCalls(
        node=context.runtime.identity.node_id,
        name=context.config.node_name,
        own=sorted(own & routed),
        started_at_ms=context.activity.history.since_ms,
        routed=sorted(routed),
        serving=sorted(routed | (staffed - withdrawn)),
        handlers=[
            HandlerCalls(id, task or f"{service}/{handler}", Tally(troubled, good + troubled))
            for (id, service, handler, task), (good, troubled) in counts.rows.items()
        ],
    )
