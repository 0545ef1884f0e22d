"""The cluster's rules in a partition, its hooks among them: ``apply`` goes by them.

| table | key | row |
| --- | --- | --- |
| ``book`` | kind and name, such as ``rule:acme/*`` | ``RuleRow`` |

Rows are maps, and so are those of the register that they come from: an older node that changes the
register keeps the fields that it doesn't know.
"""

from collections.abc import Iterable

import msgspec

from perdure.engine.tables.coalescing import CoalescingRow
from perdure.engine.tables.invocations import Target

VERSION_KEY = "version"
RANK_DEFAULT = 50
"""The rank of a shared pool that no rule or membership names."""


class RulesVersion(msgspec.Struct, frozen=True, tag="version"):
    """The version of the rules that the partition has adopted."""

    version: int


class Rule(msgspec.Struct, frozen=True, omit_defaults=True, tag="rule"):
    """A rule for the pools that match a pattern, which is its key.

    - ``concurrency``: how many invocations may run at the same time, None for no limit.
    - ``rate``: how many may start in so many milliseconds, None for no limit.
    - ``burst``: how many of them may start at once.
    - ``queue``: how many may wait before calls of clients are refused, None for no limit.
    - ``weight``: how many turns the pool has for one of another branch beside it.
    - ``rank``: a shared pool's place in the order in which invocations enter several of them. All
      rules and memberships of the pool have the same.
    - ``idle_ms``: an attempt that only waits is suspended after this time, None for that of its
      handler.
    - ``declared_by``: the services whose code declares it. Empty if an operator has set it.
    """

    concurrency: int | None = None
    description: str | None = None
    disabled: bool = False
    version: int = 1
    modified_at_ms: int = 0
    rate: tuple[int, int] | None = None
    burst: int = 1
    queue: int | None = None
    weight: int = 1
    rank: int | None = None
    idle_ms: int | None = None
    declared_by: tuple[str, ...] = ()


class Membership(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True, tag="membership"):
    """Makes calls of some handlers members of a shared pool.

    ``apply`` doesn't use it: each call has its pools. It is here so that snapshots have it.

    - ``handlers``: a pattern such as ``Agent/*``.
    - ``pool``: a template for its name, such as ``@openai/{header:x-tenant}``.
    - ``urgency``: of its calls, from 0 (first) to 7, None for what callers say.
    - ``rank``: as in ``Rule``.
    """

    handlers: str
    pool: str
    urgency: int | None = None
    rank: int | None = None
    disabled: bool = False
    modified_at_ms: int = 0


class Hook(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True, tag="hook"):
    """A hook: events of invocations call ``target``. Its name is its key.

    - ``events``: names of events (``engine/hook_events.py``).
    - ``handlers``: patterns such as ``Billing/*``; empty for all handlers.
    - ``to``: the URL for a webhook, or ``service://…``.
    - ``retention``: how long result and journal of its invocations are kept, in milliseconds.
    - ``source``: names this cluster in events.
    - ``include``: payloads that events have: ``input``, ``result``.
    - ``secrets``: where nodes find the secrets that webhooks are signed with, never the secrets.
    """

    events: tuple[str, ...]
    to: str
    target: Target
    retention: tuple[int, int]
    source: str
    handlers: tuple[str, ...] = ()
    include: tuple[str, ...] = ()
    secrets: tuple[str, ...] = ()
    disabled: bool = False
    modified_at_ms: int = 0


class Webhook(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True, tag="webhook"):
    """A path at which another system calls a handler, or completes an awakeable.

    ``apply`` doesn't use it: it is here so that snapshots have it. ``node/webhooks/inbound.py``
    explains the fields.
    """

    scheme: str
    to: str
    key: str = ""
    secrets: tuple[str, ...] = ()
    header: str = ""
    digest: str = ""
    encoding: str = ""
    id_header: str = ""
    disabled: bool = False
    modified_at_ms: int = 0


class Connection(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True, tag="connection"):
    """A system that subscriptions read from, such as a Kafka cluster.

    ``properties`` are those of its client. A value may be the place of a secret.
    """

    properties: dict[str, str]
    created_at_ms: int = 0


class Subscription(
    msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True, tag="subscription"
):
    """Records of ``source`` call the handler ``sink``. Its id is its key.

    - ``created`` and ``version``: versions of the rules that have created it, and last changed what
      is read. What was read for another version isn't applied.
    - ``options``: of its client; those that begin with ``perdure.`` are our own.
    - ``seek``: where to continue, since ``seek_version``.
    """

    source: str
    sink: str
    options: dict[str, str]
    created: int
    version: int
    created_at_ms: int
    is_paused: bool = False
    seek: str = ""
    seek_version: int = 0


RuleRow = (
    RulesVersion | Rule | Hook | Webhook | Membership | Connection | Subscription | CoalescingRow
)


def rule_key(pattern: str) -> str:
    """Returns the key of a rule in the table."""
    return f"rule:{pattern}"


def hook_key(name: str) -> str:
    """Returns the key of a hook in the table."""
    return f"hook:{name}"


def rules_in(rows: dict[str, RuleRow]) -> dict[str, Rule]:
    """Returns the rules among the rows, by pattern."""
    start = len(rule_key(""))
    return {key[start:]: row for key, row in rows.items() if isinstance(row, Rule)}


def hooks_in(rows: dict[str, RuleRow]) -> dict[str, Hook]:
    """Returns the hooks among the rows, by name."""
    start = len(hook_key(""))
    return {key[start:]: row for key, row in rows.items() if isinstance(row, Hook)}


def webhook_key(name: str) -> str:
    """Returns the key of a webhook in the table."""
    return f"webhook:{name}"


def webhooks_in(rows: dict[str, RuleRow]) -> dict[str, Webhook]:
    """Returns the webhooks among the rows, by name."""
    start = len(webhook_key(""))
    return {key[start:]: row for key, row in rows.items() if isinstance(row, Webhook)}


def membership_key(name: str) -> str:
    """Returns the key of a membership in the table."""
    return f"membership:{name}"


def memberships_in(rows: dict[str, RuleRow]) -> dict[str, Membership]:
    """Returns the memberships among the rows, by name."""
    start = len(membership_key(""))
    return {key[start:]: row for key, row in rows.items() if isinstance(row, Membership)}


def ranks_in(
    rules: Iterable[tuple[str, Rule]], memberships: Iterable[Membership]
) -> dict[str, int]:
    """Returns the ranks of shared pools, by the first part of their names. Others have no rank."""
    ranks = [(pattern, rule.rank) for pattern, rule in rules]
    ranks += [(each.pool, each.rank) for each in memberships]
    return {pool.partition("/")[0]: rank for pool, rank in ranks if rank is not None}


def connection_key(address: str) -> str:
    """Returns the key of a connection in the table. ``address``: such as ``kafka/main``."""
    return f"connection:{address}"


def connections_in(rows: dict[str, RuleRow]) -> dict[str, Connection]:
    """Returns the connections among the rows, by address."""
    start = len(connection_key(""))
    return {key[start:]: row for key, row in rows.items() if isinstance(row, Connection)}


def subscription_key(id: str) -> str:
    """Returns the key of a subscription in the table."""
    return f"subscription:{id}"


def subscriptions_in(rows: dict[str, RuleRow]) -> dict[str, Subscription]:
    """Returns the subscriptions among the rows, by id."""
    start = len(subscription_key(""))
    return {key[start:]: row for key, row in rows.items() if isinstance(row, Subscription)}


def coalescing_key(handler: str) -> str:
    """Returns the key of a handler's gathering in the table."""
    return f"gathering:{handler}"


def coalescing_rows_in(rows: dict[str, RuleRow]) -> dict[str, CoalescingRow]:
    """Returns the gatherings among the rows, by handler."""
    start = len(coalescing_key(""))
    return {key[start:]: row for key, row in rows.items() if isinstance(row, CoalescingRow)}
