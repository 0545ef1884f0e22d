"""The format of the cluster rules and the cluster's signing key in the metadata store.

Both are kept in one register (a versioned value that is updated atomically), named ``book``.
"""

from functools import cached_property

import msgspec

from perdure.engine.tables.coalescing import CoalescingRow
from perdure.engine.tables.ruleset import (
    Connection,
    Hook,
    Membership,
    Rule,
    RuleRow,
    ServicePause,
    Subscription,
    Webhook,
    coalescing_key,
    coalescing_rows_in,
    connection_key,
    connections_in,
    hook_key,
    hooks_in,
    membership_key,
    memberships_in,
    pause_key,
    pauses_in,
    rule_key,
    rules_in,
    subscription_key,
    subscriptions_in,
    webhook_key,
    webhooks_in,
)

KEY = "book"
SIGNING_KEY_BITS = 256


class Ruleset(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """A versioned set of cluster rules, as stored in the ``book`` register."""

    # Incremented by every change. A partition adopts only versions newer than its own.
    version: int = 0
    # A random key shared by all nodes. It isn't copied to the partitions, so no backup has it.
    # The passwords of connections and subscriptions are encrypted with it.
    signing_key: bytes = b""
    # Keyed by pattern.
    rules: dict[str, Rule] = {}
    # Hooks and webhooks are keyed by name.
    hooks: dict[str, Hook] = {}
    webhooks: dict[str, Webhook] = {}
    # Keyed by ``memberships.name_of``.
    memberships: dict[str, Membership] = {}
    # Keyed by ``scheme/name``.
    connections: dict[str, Connection] = {}
    # Keyed by ID.
    subscriptions: dict[str, Subscription] = {}
    # Debouncing and batching settings, keyed by ``Service/handler``.
    gatherings: dict[str, CoalescingRow] = {}
    # Keyed by ``Service`` or ``Service/handler``.
    pauses: dict[str, ServicePause] = {}

    @cached_property
    def rows(self) -> dict[str, RuleRow]:
        """The rules as rows of a partition's ``book`` table."""
        rules = {rule_key(pattern): rule for pattern, rule in self.rules.items()}
        hooks = {hook_key(name): hook for name, hook in self.hooks.items()}
        webhooks = {webhook_key(name): row for name, row in self.webhooks.items()}
        members = {membership_key(name): row for name, row in self.memberships.items()}
        connections = {connection_key(name): row for name, row in self.connections.items()}
        subscriptions = {subscription_key(id): row for id, row in self.subscriptions.items()}
        coalescing_rows = {coalescing_key(name): row for name, row in self.gatherings.items()}
        rows: dict[str, RuleRow] = {**rules, **hooks, **webhooks, **members, **coalescing_rows}
        pauses = {pause_key(target): row for target, row in self.pauses.items()}
        return {**rows, **connections, **subscriptions, **pauses}


def with_rows(ruleset: Ruleset, version: int, rows: dict[str, RuleRow]) -> Ruleset:
    """Returns a copy of ``ruleset`` with its rules replaced by a partition's ``rows``.

    The signing key is kept, because partitions don't store it.
    """
    return msgspec.structs.replace(
        ruleset,
        version=version,
        rules=rules_in(rows),
        hooks=hooks_in(rows),
        webhooks=webhooks_in(rows),
        memberships=memberships_in(rows),
        connections=connections_in(rows),
        subscriptions=subscriptions_in(rows),
        gatherings=coalescing_rows_in(rows),
        pauses=pauses_in(rows),
    )
