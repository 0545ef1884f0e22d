"""Shared pool limits declared in code. They apply unless an operator overrides them.

The ``perdure.limits`` metadata is a JSON object that maps patterns to limits, for example
``{"@embed": {"concurrency": 8, "rate": "100/s"}}``. An entry named ``perdure.limits:KEY``
accompanies the pools of one object key, and counts as a separate declaration.
"""

from collections import defaultdict
from collections.abc import Container, Iterable, Mapping
from fractions import Fraction
from typing import Annotated

import msgspec

from perdure.core.errors import BadRequest, Unprocessable
from perdure.engine.tables.ruleset import Rule
from perdure.node.config.rates import parse_rate
from perdure.node.registry.model import Handler, Registry, Service
from perdure.node.ruleset.ranks import is_shared
from perdure.node.ruleset.register import Ruleset
from perdure.node.ruleset.rules import RuleChange, parse_pattern, put_rules, remove_rules

METADATA = "perdure.limits"
DISAGREEMENT = "the declarations differ, so the strictest limits apply"

_COUNT_MAX = (1 << 32) - 1


class _Limits(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    concurrency: Annotated[int, msgspec.Meta(ge=1, le=_COUNT_MAX)] | None = None
    rate: str | None = None
    burst: Annotated[int, msgspec.Meta(le=_COUNT_MAX)] = 1
    queue: Annotated[int, msgspec.Meta(le=_COUNT_MAX)] | None = None


def declared_rules(registry: Registry) -> dict[str, Rule]:
    """Collects the limits that services declare for shared pools.

    Only the latest revision of each service counts. The result is keyed by pool pattern, such as
    ``@embed``. If several handlers declare limits for the same pattern, the strictest values apply.
    """
    declarations: dict[str, list[tuple[str, Rule]]] = defaultdict(list)
    for name, deployment in sorted(registry.latest.items()):
        for handler in registry.deployments[deployment].services[name].handlers.values():
            try:
                rules = _read(handler)
            except BadRequest:
                continue  # an older node registered the service without validating it
            for pattern, rule in rules:
                declarations[pattern].append((name, rule))
    return {pattern: _strictest(declarations[pattern]) for pattern in sorted(declarations)}


def with_defaults(
    ruleset: Ruleset, declared: Mapping[str, Rule], now_ms: int, kept: Container[str] = ()
) -> Ruleset:
    """Returns the cluster's rules, updated with the limits currently declared in code.

    Rules whose declaration has been deleted are removed, except for the patterns in ``kept``. Rules
    set by operators take precedence, and are left unchanged.

    Raises:
        Unprocessable: There would be too many rules.
    """
    rules = ruleset.rules
    unused = (each for each in rules if rules[each].declared_by and each not in declared)
    gone = [(each, None) for each in unused if each not in kept]
    changes = [
        RuleChange(pattern=pattern, rule=rule)
        for pattern, rule in declared.items()
        if pattern not in rules or rules[pattern].declared_by
    ]
    return put_rules(remove_rules(ruleset, gone), changes, now_ms) if gone or changes else ruleset


def check_declared(services: Iterable[Service]) -> None:
    """Validates the ``perdure.limits`` metadata of services that are being registered.

    Raises:
        BadRequest: A declaration is invalid.
    """
    for service in services:
        for handler in service.handlers.values():
            try:
                _read(handler)
            except BadRequest as error:
                where = f"{METADATA} of {service.name}/{handler.name}"
                raise BadRequest(f"the metadata {where} is invalid: {error.message}") from error


def _read(handler: Handler) -> list[tuple[str, Rule]]:
    texts = (text for name, text in handler.metadata.items() if name.partition(":")[0] == METADATA)
    return [declaration for text in texts for declaration in _parse(text).items()]


def _parse(document: str) -> dict[str, Rule]:
    rules = {}
    try:
        declared = msgspec.json.decode(document, type=dict[str, _Limits])
        for text, limits in declared.items():
            if not is_shared(pattern := parse_pattern(text)):
                raise BadRequest(f"{text!r} is not a shared pool: shared pool names start with @")
            rate = None if limits.rate is None else parse_rate(limits.rate)
            rules[pattern] = Rule(
                limits.concurrency, rate=rate, burst=limits.burst, queue=limits.queue
            )
        # A dry run against an empty ruleset validates the values.
        put_rules(Ruleset(), [RuleChange(pattern=p, rule=rule) for p, rule in rules.items()], 0)
    except msgspec.DecodeError as error:
        raise BadRequest(str(error)) from error
    except Unprocessable as error:
        raise BadRequest(error.message) from error
    return rules


def _strictest(declarations: list[tuple[str, Rule]]) -> Rule:
    """Merges the declarations for one pattern into a single rule.

    The strictest value of each limit wins, so the order in which services were deployed doesn't
    matter.
    """
    rules = {rule for _, rule in declarations}
    rates = [rule.rate for rule in rules if rule.rate is not None]
    return Rule(
        concurrency=min((r.concurrency for r in rules if r.concurrency is not None), default=None),
        rate=min(rates, key=lambda rate: (Fraction(*rate), rate), default=None),
        burst=min((rule.burst for rule in rules if rule.rate is not None), default=1),
        queue=min((rule.queue for rule in rules if rule.queue is not None), default=None),
        description=DISAGREEMENT if len(rules) > 1 else None,
        declared_by=tuple(sorted({service for service, _ in declarations})),
    )
