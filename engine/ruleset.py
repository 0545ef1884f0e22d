"""Copies the cluster's rules into a partition's tables.

Rules arrive through the log, so every replica switches to them at the same record.
"""

from msgspec.structs import replace

from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.actions import PausesChanged
from perdure.engine.commands.apply_version import ARCHIVED_FAILURES, DECLARED_LIMITS
from perdure.engine.commands.commands import AdoptRules
from perdure.engine.invocations.pools import on_rules_changed
from perdure.engine.pools.ticket_renewal import on_order_changed
from perdure.engine.sources import on_subscriptions_changed
from perdure.engine.tables.ruleset import Hook, Rule


def adopt(context: ApplyContext, command: AdoptRules) -> None:
    """Applies a newer version of the cluster's rules to this partition.

    Also updates the affected pools and subscriptions. Ignores stale or duplicate commands.
    """
    ruleset = context.store.ruleset
    if command.version > ruleset.version:
        rules, subscriptions, connections = (
            ruleset.rules,
            ruleset.subscriptions,
            ruleset.connections,
        )
        ranks, pauses = ruleset.ranks, ruleset.pauses
        put = command.put
        if context.store.apply_version < DECLARED_LIMITS:  # older replicas drop the field
            put = tuple(
                (key, replace(row, declared_by=()) if isinstance(row, Rule) else row)
                for key, row in put
            )
        if context.store.apply_version < ARCHIVED_FAILURES:
            put = tuple(
                (key, replace(row, failure_retention_ms=0) if isinstance(row, Hook) else row)
                for key, row in put
            )
        ruleset.adopt(command.version, put, command.removed)
        if ruleset.pauses != pauses:
            context.actions.append(PausesChanged(frozenset(pauses)))
        if ruleset.rules != rules:
            on_rules_changed(context)
        if ruleset.ranks != ranks:
            on_order_changed(context)
        if (ruleset.subscriptions, ruleset.connections) != (subscriptions, connections):
            on_subscriptions_changed(context, subscriptions)
