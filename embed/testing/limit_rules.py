"""Validates and encodes the concurrency and rate limits passed to ``Durable.set_limit``."""

from typing import TypedDict

import msgspec

from perdure.core.errors import PerdureError


class LimitOptions(TypedDict, total=False):
    """The keyword arguments of ``Durable.set_limit``, which mirror ``perdure limits set``.

    A rule with no options imposes no limit.
    """

    concurrency: int
    rate: str
    burst: int
    queue: int
    weight: int
    rank: int
    idle: str


def encode_rule(pattern: str, options: LimitOptions) -> bytes:
    """Validates a rule and encodes it for the admin API.

    Validating here reports errors immediately, even if the engine hasn't started yet.

    Raises:
        TypeError: An option is unknown or has the wrong type.
        ValueError: The pattern or a value is invalid.
    """
    # Imported lazily, because most tests never need the admin API.
    from perdure.admin.api.flow_control.limit_json import LimitRule, rule_from
    from perdure.admin.api.invocations.pool_patterns import hash_pattern
    from perdure.node.ruleset.register import Ruleset
    from perdure.node.ruleset.rules import RuleChange, put_rules

    known = LimitOptions.__annotations__
    if unknown := sorted(options.keys() - known.keys()):
        raise TypeError(f"unknown limit option {unknown[0]!r}: use {', '.join(known)}")
    try:
        rule = msgspec.convert({"pattern": pattern, **options}, LimitRule)
    except msgspec.ValidationError as error:
        raise TypeError(f"invalid limit for {pattern!r}: {error}") from None
    try:
        change = RuleChange(pattern=hash_pattern(pattern), rule=rule_from(rule))
        put_rules(Ruleset(), [change], 0)
    except PerdureError as error:
        raise ValueError(f"invalid limit for {pattern!r}: {error.message}") from None
    return msgspec.json.encode(rule)
