"""Explains why a rule, a pool member or a hook doesn't apply to what it names.

These aren't errors, because a cluster may be configured before its services are deployed.
"""

from collections.abc import Iterable
from difflib import get_close_matches

from perdure.engine.hooks import covers
from perdure.engine.tables.invocations import Target
from perdure.engine.tables.ruleset import Membership
from perdure.node.registry.model import Registry
from perdure.node.registry.pool_members import declared_pools
from perdure.node.ruleset.ranks import first_name, is_shared
from perdure.node.ruleset.register import Ruleset

_BUILT_IN = "perdure."


def explain_handlers(registry: Registry, patterns: Iterable[str]) -> str | None:
    """Describes the patterns, such as ``Billing/*``, that match no registered handler."""
    unmatched = [each for each in patterns if not _has_match(registry, each)]
    return "; ".join(_describe(registry, each) for each in unmatched) or None


def explain_rule(registry: Registry, ruleset: Ruleset, pattern: str) -> str | None:
    """Describes a rule that is named after a service, although it doesn't limit that service."""
    root = first_name(pattern)
    name = root.removeprefix("@")
    if name not in registry.latest:
        return None
    if not is_shared(root):
        return (
            f"the rule {pattern} limits a scope, not the service {name}. To limit the "
            f"service, make {name}/* a member of the pool @{name}, and set the rule for that pool"
        )
    joined = {each.pool for each in ruleset.memberships.values()}
    if root in map(first_name, joined.union(*declared_pools(registry).values())):
        return None
    return f"the pool {root} has no members. To limit the service, make {name}/* a member"


def explain_member(registry: Registry, ruleset: Ruleset, member: Membership) -> str | None:
    """Describes a member that matches no handler, or whose pool has no rule."""
    problems = (
        explain_handlers(registry, [member.handlers]),
        _explain_pool(registry, ruleset, member.pool),
    )
    return "; ".join(filter(None, problems)) or None


def _explain_pool(registry: Registry, ruleset: Ruleset, pool: str) -> str | None:
    root = first_name(pool)
    limited = sorted(filter(is_shared, map(first_name, ruleset.rules)))
    # A pool that is named after a service gets its member first, as ``explain_rule`` advises.
    if root in limited or root.removeprefix("@") in registry.latest:
        return None
    similar = get_close_matches(root, limited, 1)
    hint = f" (did you mean {similar[0]}?)" if similar else ""
    return f"no rule limits the pool {root}{hint}"


def _has_match(registry: Registry, pattern: str) -> bool:
    return pattern.startswith(_BUILT_IN) or any(
        covers((pattern,), Target(name, handler, None, 0))
        for name in registry.latest
        for handler in _handlers_of(registry, name)
    )


def _describe(registry: Registry, pattern: str) -> str:
    service, slash, handler = pattern.partition("/")
    if service in registry.latest:
        names = get_close_matches(handler, _handlers_of(registry, service), 1)
        similar = [f"{service}/{name}" for name in names]
    else:
        similar = [
            name + slash + handler for name in get_close_matches(service, registry.latest, 1)
        ]
    hint = f" (did you mean {similar[0]}?)" if similar else ""
    return f"{pattern} matches no registered handler{hint}"


def _handlers_of(registry: Registry, name: str) -> list[str]:
    service = registry.service(name)
    return [*service.handlers] if service is not None else []
