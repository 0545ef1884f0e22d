"""The row types for the cluster's rules: limits, hooks, webhooks and subscriptions.

| table | key | row |
| --- | --- | --- |
| ``book`` | kind and name, such as ``rule:acme/*`` | ``RuleRow`` |

Each partition copies these rows from the ``book`` register in the cluster's metadata. In both
places, rows are encoded as maps rather than arrays. This lets an older node update the register
without dropping unknown fields.
"""

from collections.abc import Container, Iterable

import msgspec

from perdure.engine.tables.coalescing import CoalescingRow
from perdure.engine.tables.invocations import Target

VERSION_KEY = "version"
RANK_DEFAULT = 50
"""A shared pool's default position in the order in which invocations acquire their slots."""

ALL_HANDLERS = "service://*/*"
"""The sink of a subscription to a whole outbox table, whose rows name their handlers."""


class RulesVersion(msgspec.Struct, frozen=True, tag="version"):
    """The version of the rules that the partition has adopted."""

    version: int


class Rule(msgspec.Struct, frozen=True, omit_defaults=True, tag="rule"):
    """The concurrency, rate and queue limits for pools that match a pattern such as ``acme/*``.

    The pattern itself is stored in the row's key.
    """

    # The maximum number of concurrent invocations, or None for no limit.
    concurrency: int | None = None
    description: str | None = None
    disabled: bool = False
    version: int = 1
    modified_at_ms: int = 0
    # The rate limit as (starts, period in ms), or None for no limit.
    rate: tuple[int, int] | None = None
    # How many invocations the rate limit allows to start simultaneously.
    burst: int = 1
    # The queue length at which calls from clients are rejected, or None for no limit.
    queue: int | None = None
    # The pool's share of starts relative to its siblings.
    weight: int = 1
    # A shared pool's position in the acquisition order. It is the same in all of the pool's rules
    # and memberships.
    rank: int | None = None
    # How long an idle attempt waits before suspending, or None to use the handler's setting.
    idle_ms: int | None = None
    # The services whose code declares the rule. Empty if an operator set it.
    declared_by: tuple[str, ...] = ()


class Membership(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True, tag="membership"):
    """A rule that assigns handlers to a shared pool.

    The rule is applied to calls before they reach the state machine, which needs only the pool's
    rank. The other fields are stored so that snapshots include the whole rule.
    """

    # A pattern such as ``Agent/*``.
    handlers: str
    # A template for the pool's name, such as ``@openai/{header:x-tenant}``.
    pool: str
    # The calls' priority, from 0 (highest) to 7, or None to let callers choose.
    urgency: int | None = None
    # See ``Rule.rank``.
    rank: int | None = None
    disabled: bool = False
    modified_at_ms: int = 0


class Hook(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True, tag="hook"):
    """A rule that notifies a URL or handler of invocation events, such as failures.

    Each event is delivered by invoking the handler in the ``target`` field. Hooks are keyed by
    name.
    """

    # The events to deliver (see ``engine/hook_events.py``).
    events: tuple[str, ...]
    # A webhook URL, or ``service://…``.
    to: str
    target: Target
    # The result and journal retention of the hook's invocations, in milliseconds.
    retention: tuple[int, int]
    # Identifies this cluster in events.
    source: str
    # Patterns such as ``Billing/*``. An empty tuple matches all handlers.
    handlers: tuple[str, ...] = ()
    # The payloads to include in events: ``input``, ``result`` or both.
    include: tuple[str, ...] = ()
    # References to the webhook signing secrets. The secrets themselves are never stored.
    secrets: tuple[str, ...] = ()
    disabled: bool = False
    modified_at_ms: int = 0
    # See ``Spec.failure_retention_ms``. It is ignored before apply version 12.
    failure_retention_ms: int = 0


class Webhook(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True, tag="webhook"):
    """An inbound webhook, which lets another system call a handler or complete an awakeable.

    The state machine never reads this row, and stores it only so that snapshots include it. The
    fields are described in ``node/webhooks/inbound.py``.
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
    """An external system that subscriptions read from, such as a Kafka cluster."""

    # The client's configuration. A secret is a reference, or is encrypted (``sealed_secrets.py``).
    properties: dict[str, str]
    created_at_ms: int = 0


class Subscription(
    msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True, tag="subscription"
):
    """A rule that calls a handler for each record from a source, such as a Kafka topic.

    The ``sink`` field names the handler. Subscriptions are keyed by id.
    """

    source: str
    sink: str
    # Options for the source's client, plus our own options, which start with ``perdure.``.
    options: dict[str, str]
    # The version of the rules in which the subscription was created.
    created: int
    # The version of the rules that last affected reading. Batches read under any other version are
    # ignored.
    version: int
    created_at_ms: int
    is_paused: bool = False
    # The position that an operator requested, and the version in which it was requested.
    seek: str = ""
    seek_version: int = 0
    # The ids of the subscriptions that covered some of the same outbox rows when this one was
    # created. They own those rows for as long as they exist.
    predecessors: tuple[str, ...] = ()
    # True if the subscription remains only to delete its delivered rows. Implies ``is_paused``.
    is_removed: bool = False


class ServicePause(msgspec.Struct, frozen=True, tag="pause"):
    """Stops attempts from starting. Pauses are keyed by ``Service`` or ``Service/handler``."""

    since_ms: int


RuleRow = (
    RulesVersion
    | Rule
    | Hook
    | Webhook
    | Membership
    | Connection
    | Subscription
    | CoalescingRow
    | ServicePause
)


def rule_key(pattern: str) -> str:
    return f"rule:{pattern}"


def hook_key(name: str) -> str:
    return f"hook:{name}"


def rules_in(rows: dict[str, RuleRow]) -> dict[str, Rule]:
    """Returns the ``Rule`` rows, keyed by pattern."""
    start = len(rule_key(""))
    return {key[start:]: row for key, row in rows.items() if isinstance(row, Rule)}


def hooks_in(rows: dict[str, RuleRow]) -> dict[str, Hook]:
    """Returns the ``Hook`` rows, keyed by name."""
    start = len(hook_key(""))
    return {key[start:]: row for key, row in rows.items() if isinstance(row, Hook)}


def pause_key(target: str) -> str:
    return f"pause:{target}"


def pauses_in(rows: dict[str, RuleRow]) -> dict[str, ServicePause]:
    """Returns the ``ServicePause`` rows, keyed by target."""
    start = len(pause_key(""))
    return {key[start:]: row for key, row in rows.items() if isinstance(row, ServicePause)}


def find_pause(pauses: Container[str], handler: str) -> str | None:
    """Returns the target of the pause that covers ``Service/handler``, or None."""
    if (service := handler.partition("/")[0]) in pauses:
        return service
    return handler if handler in pauses else None


def webhook_key(name: str) -> str:
    return f"webhook:{name}"


def webhooks_in(rows: dict[str, RuleRow]) -> dict[str, Webhook]:
    """Returns the ``Webhook`` rows, keyed by name."""
    start = len(webhook_key(""))
    return {key[start:]: row for key, row in rows.items() if isinstance(row, Webhook)}


def membership_key(name: str) -> str:
    return f"membership:{name}"


def memberships_in(rows: dict[str, RuleRow]) -> dict[str, Membership]:
    """Returns the ``Membership`` rows, keyed by name."""
    start = len(membership_key(""))
    return {key[start:]: row for key, row in rows.items() if isinstance(row, Membership)}


def ranks_in(
    rules: Iterable[tuple[str, Rule]], memberships: Iterable[Membership]
) -> dict[str, int]:
    """Returns the rank of each shared pool that has one, keyed by root (such as ``@openai``).

    Invocations acquire their slots in rank order to avoid deadlocks.
    """
    ranks = [(pattern, rule.rank) for pattern, rule in rules]
    ranks += [(each.pool, each.rank) for each in memberships]
    return {pool.partition("/")[0]: rank for pool, rank in ranks if rank is not None}


def connection_key(address: str) -> str:
    """Returns the table key for a connection address such as ``kafka/main``."""
    return f"connection:{address}"


def connections_in(rows: dict[str, RuleRow]) -> dict[str, Connection]:
    """Returns the ``Connection`` rows, keyed by address."""
    start = len(connection_key(""))
    return {key[start:]: row for key, row in rows.items() if isinstance(row, Connection)}


def subscription_key(id: str) -> str:
    return f"subscription:{id}"


def subscriptions_in(rows: dict[str, RuleRow]) -> dict[str, Subscription]:
    """Returns the ``Subscription`` rows, keyed by id."""
    start = len(subscription_key(""))
    return {key[start:]: row for key, row in rows.items() if isinstance(row, Subscription)}


def coalescing_key(handler: str) -> str:
    return f"gathering:{handler}"


def coalescing_rows_in(rows: dict[str, RuleRow]) -> dict[str, CoalescingRow]:
    """Returns the debouncing and batching settings in ``rows``, keyed by handler."""
    start = len(coalescing_key(""))
    return {key[start:]: row for key, row in rows.items() if isinstance(row, CoalescingRow)}
