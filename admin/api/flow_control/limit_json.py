"""Request and response bodies for limit rules and shared pool memberships."""

from typing import Annotated

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.json_types import Count, Given, Time, format_time, given
from perdure.core.durations import format_duration, parse_duration
from perdure.core.errors import Unprocessable
from perdure.engine.tables.ruleset import Membership, Rule
from perdure.node.config.rates import format_rate, parse_rate

_COUNT_MAX = (1 << 32) - 1

Limit = Annotated[int, msgspec.Meta(ge=0, le=_COUNT_MAX)]


class LimitRule(msgspec.Struct, kw_only=True):
    """The limits for the pools that match `pattern`.

    - `concurrency` is the maximum number of concurrent invocations. It is unlimited by default, and
      0 prevents new invocations from starting.
    - `rate` is a rate limit, such as `300/1m`.
    - `burst` is how many invocations the rate limit allows to start together.
    - `queue` is the maximum queue length. Further calls are rejected with status 429.
    - `weight` is the pool's share of capacity, relative to its sibling pools.
    - `rank` matters if a call belongs to several shared pools. It enters them lowest rank first.
    - `idle` is how long an invocation may be idle before it is suspended to free its slot.
    """

    pattern: str
    concurrency: Given[Limit] = UNSET
    rate: Given[str] = UNSET
    burst: Given[Limit] = UNSET
    queue: Given[Limit] = UNSET
    weight: Given[Limit] = UNSET
    rank: Given[Limit] = UNSET
    idle: Given[str] = UNSET
    description: Given[str] = UNSET
    disabled: bool = False


class ListedRule(LimitRule, kw_only=True):
    """A limit rule with its version and modification time.

    If the rule comes from code, `declared_by` lists the services that declare it. If an operator
    has replaced such a rule, `overrides` lists those services instead. When the operator's rule is
    removed, the rule from code applies again. `problem` is present if the rule is named after a
    service that it doesn't limit.
    """

    version: Count
    modified_at: Time
    declared_by: Given[list[str]] = UNSET
    overrides: Given[list[str]] = UNSET
    problem: Given[str] = UNSET


class PoolMember(msgspec.Struct, kw_only=True):
    """A setting that makes calls to certain handlers count towards a shared pool's limits.

    - `handlers` is a pattern that selects the handlers, such as `Agent/*`.
    - `pool` is a template for the pool's name, such as `@openai/{header:x-tenant}`.
    - `urgency` is a priority from 0 (highest) to 7. It overrides the priority set by the caller.
    """

    handlers: str
    pool: str
    urgency: Given[Limit] = UNSET
    rank: Given[Limit] = UNSET
    disabled: bool = False


class ListedMember(PoolMember, kw_only=True):
    """A member of a shared pool. `problem` is present if it matches no handler or no rule."""

    problem: Given[str] = UNSET


def rule_from(body: LimitRule) -> Rule:
    """Converts a request body to a rule. Its numbers are validated later, by ``put_rules``.

    Raises:
        Unprocessable: ``rate`` or ``idle`` can't be parsed.
    """
    return Rule(
        concurrency=_number(body.concurrency),
        description=body.description or None,
        disabled=body.disabled,
        rate=parse_rate(body.rate) if body.rate else None,
        burst=1 if body.burst is UNSET else body.burst,
        queue=_number(body.queue),
        weight=1 if body.weight is UNSET else body.weight,
        rank=_number(body.rank),
        idle_ms=_parse_idle(body.idle) if body.idle else None,
    )


def listed_rule(
    pattern: str, rule: Rule, declared: Rule | None = None, problem: str | None = None
) -> ListedRule:
    """Converts a rule to its API representation, omitting fields that have no effect.

    ``declared`` is the default rule that code declares for the same pattern, if any.
    """
    is_override = declared is not None and not rule.declared_by
    return ListedRule(
        pattern=pattern,
        concurrency=given(rule.concurrency),
        rate=given(format_rate(rule.rate) if rule.rate is not None else None),
        burst=given(rule.burst if rule.burst != 1 else None),
        queue=given(rule.queue),
        weight=given(rule.weight if rule.weight != 1 else None),
        rank=given(rule.rank),
        idle=given(format_duration(rule.idle_ms) if rule.idle_ms is not None else None),
        description=given(rule.description),
        disabled=rule.disabled,
        version=rule.version,
        modified_at=format_time(rule.modified_at_ms),
        declared_by=given([*rule.declared_by] or None),
        overrides=[*declared.declared_by] if declared and is_override else UNSET,
        problem=given(problem),
    )


def member_from(member: PoolMember) -> Membership:
    """Converts a request body to a shared pool membership.

    The membership is validated later, by ``put_membership``.
    """
    return Membership(
        handlers=member.handlers,
        pool=member.pool,
        urgency=_number(member.urgency),
        rank=_number(member.rank),
        disabled=member.disabled,
    )


def pool_member(membership: Membership, problem: str | None = None) -> ListedMember:
    """Converts a shared pool membership to its API representation."""
    return ListedMember(
        handlers=membership.handlers,
        pool=membership.pool,
        urgency=given(membership.urgency),
        rank=given(membership.rank),
        disabled=membership.disabled,
        problem=given(problem),
    )


def _parse_idle(text: str) -> int:
    try:
        return parse_duration(text)
    except ValueError as error:
        raise Unprocessable(f"idle {text!r} is not valid: {error}") from error


def _number(value: Given[int]) -> int | None:
    return None if value is UNSET else value
