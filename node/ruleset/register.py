"""The register ``book``: rules, hooks and subscriptions, and a key for signatures. Pure."""

from functools import cached_property

import msgspec

from perdure.engine.tables.coalescing import CoalescingRow
from perdure.engine.tables.ruleset import (
    Connection,
    Hook,
    Membership,
    Rule,
    RuleRow,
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
    """The register's value. ``version`` counts its changes, and partitions adopt each of them.

    ``signing_key``: random, and the same on all nodes. ``rules`` are by pattern, hooks and webhooks
    by name, memberships by ``memberships.name_of``, connections by scheme and name, subscriptions
    by id, gatherings by ``Service/handler``.
    """

    version: int = 0
    signing_key: bytes = b""
    rules: dict[str, Rule] = {}
    hooks: dict[str, Hook] = {}
    webhooks: dict[str, Webhook] = {}
    memberships: dict[str, Membership] = {}
    connections: dict[str, Connection] = {}
    subscriptions: dict[str, Subscription] = {}
    gatherings: dict[str, CoalescingRow] = {}

    @cached_property
    def rows(self) -> dict[str, RuleRow]:
        """The rows that partitions adopt, by their keys in the table ``book``."""
        rules = {rule_key(pattern): rule for pattern, rule in self.rules.items()}
        hooks = {hook_key(name): hook for name, hook in self.hooks.items()}
        webhooks = {webhook_key(name): row for name, row in self.webhooks.items()}
        members = {membership_key(name): row for name, row in self.memberships.items()}
        connections = {connection_key(name): row for name, row in self.connections.items()}
        subscriptions = {subscription_key(id): row for id, row in self.subscriptions.items()}
        coalescing_rows = {coalescing_key(name): row for name, row in self.gatherings.items()}
        rows: dict[str, RuleRow] = {**rules, **hooks, **webhooks, **members, **coalescing_rows}
        return {**rows, **connections, **subscriptions}


def with_rows(ruleset: Ruleset, version: int, rows: dict[str, RuleRow]) -> Ruleset:
    """Returns the rules that has the rows of a partition, as of ``version``."""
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
    )
