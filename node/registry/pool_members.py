"""Determines which shared pools a call counts against.

A handler's metadata declares pools as a space-separated list, for example
``perdure.pool: @openai/{header:x-tenant}``. The cluster rules can also make a handler a member of a
pool. If both name the same pool, the cluster rules take precedence.

An entry named ``perdure.pool:KEY`` adds pools for the calls to one object key.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from perdure.core.errors import BadRequest, Unprocessable
from perdure.core.limits import SHARED_POOLS_PER_CALL_MAX
from perdure.core.pool_names import as_name
from perdure.core.structured_logging import logger
from perdure.engine.hooks import covers
from perdure.engine.pools.scopes import parse_priority
from perdure.engine.tables.invocations import PRIORITY_DEFAULT, FlowControl, Target, make_flow
from perdure.engine.tables.ruleset import RANK_DEFAULT, Membership, ranks_in
from perdure.node.registry.memberships import parse_pool
from perdure.node.registry.model import Handler, Registry, Service
from perdure.node.ruleset.ranks import first_name
from perdure.node.ruleset.register import Ruleset
from perdure.proto.input_values import read_defaults
from perdure.proto.templates import Template, TemplateValues

METADATA = "perdure.pool"
PRIORITY_HEADER = "x-perdure-urgency"

log = logger("pools")


class Pool(NamedTuple):
    """A shared pool that a handler's calls count against."""

    rank: int
    name: str
    # One template for each component of the pool's full name.
    parts: tuple[Template, ...]
    urgency: int | None

    @property
    def text(self) -> str:
        """The pool's full name, with its placeholders."""
        return "/".join(part.text for part in self.parts)


class HandlerPools:
    """The shared pools that a handler's calls count against.

    They are sorted in the order that a call acquires its slots. See
    ``engine/pools/shared_pools.py``.
    """

    def __init__(self, pools: list[Pool]) -> None:
        self.by_key: dict[str | None, HandlerPools] = {}  # for keys that have pools of their own
        self.pools = sorted(pools, key=lambda pool: (pool.rank, pool.name))
        fixed = [pool.urgency for pool in self.pools if pool.urgency is not None]
        self._priority = min(fixed, default=None)
        self.is_constant = all(part.is_constant for pool in pools for part in pool.parts)
        self._names = {pool.text for pool in pools}
        self._shapes = {(pool.name, len(pool.parts) - 1) for pool in pools}

    def for_key(self, key: str | None) -> "HandlerPools":
        """Returns the pools for the calls to one object key."""
        return self.by_key.get(key, self)

    def fits(self, names: tuple[str, ...]) -> bool:
        """Returns whether a call's pools could be these, without filling in any placeholders."""
        if self.is_constant:
            return self._names == set(names)
        return self._shapes == {(first_name(name), name.count("/")) for name in names}

    def describe(self) -> list[tuple[str, list[str]]]:
        """Returns the pools' templates by object key, in an order that every node agrees on."""
        by_key = sorted((key or "", sorted(each._names)) for key, each in self.by_key.items())
        return [("", sorted(self._names)), *by_key]

    def enter(self, flow: FlowControl | None, values: TemplateValues) -> FlowControl | None:
        """Returns a call's flow control settings, with shared pools and a priority added.

        Pool names are templates, which are filled in from ``values``. If a pool membership
        specifies a priority, the call's priority header is ignored.

        Raises:
            ScopeError: The ``x-perdure-urgency`` header is invalid.
        """
        if values.key in self.by_key:
            return self.by_key[values.key].enter(flow, values)
        if flow is None and not self.pools:
            return None
        scope, limit_key = (flow.scope, flow.limit_key) if flow is not None else ("", "")
        priority = self._priority
        if priority is None:
            priority = priority_of(values.headers)
        names = ("/".join(_fill(part, values) for part in pool.parts) for pool in self.pools)
        return make_flow(scope, limit_key, priority, tuple(names))


def priority_of(headers: Mapping[str, str]) -> int:
    """Returns the priority requested in a call's headers, or the default.

    Raises:
        ScopeError: The header's value is invalid.
    """
    text = headers.get(PRIORITY_HEADER)
    return PRIORITY_DEFAULT if text is None else parse_priority(text)


def pools_in_effect(registry: Registry, ruleset: Ruleset) -> dict[str, HandlerPools]:
    """Maps each ``Service/handler`` to its shared pools. Handlers without pools are omitted."""
    by_handler: dict[str, HandlerPools] = {}
    ranks = ranks_in(ruleset.rules.items(), ruleset.memberships.values())
    for name in registry.latest:
        service = registry.service(name)
        for handler in service.handlers.values() if service is not None else ():
            declared = _read_declared(handler)
            if not ruleset.memberships and declared == {None: []}:
                continue
            target = Target(name, handler.name, None, 0)
            by_key = {
                key: HandlerPools(_pools_of(target, handler, names, ruleset, ranks))
                for key, names in declared.items()
            }
            common = by_key.pop(None)
            common.by_key = by_key
            if common.pools or by_key:
                by_handler[f"{name}/{handler.name}"] = common
    return by_handler


def declared_pools(registry: Registry) -> dict[str, set[str]]:
    """Maps every ``Service/handler`` to the pools that its code declares."""
    return {
        f"{name}/{handler.name}": set[str]().union(*_read_declared(handler).values())
        for name in registry.latest
        if (service := registry.service(name)) is not None
        for handler in service.handlers.values()
    }


def check_declared(services: Iterable[Service]) -> None:
    """Validates the pools declared by services that are being registered.

    Raises:
        BadRequest: A handler declares an invalid pool, or too many pools.
    """
    for service in services:
        for handler in service.handlers.values():
            for key, pools in _read_declared(handler).items():
                entry = METADATA if key is None else f"{METADATA}:{key}"
                _check_pools(pools, f"the metadata {entry} of {service.name}/{handler.name}")


def _check_pools(pools: list[str], where: str) -> None:
    try:
        for pool in pools:
            parse_pool(pool)
    except Unprocessable as error:
        raise BadRequest(f"{where} can't be used: {error.message}") from error
    if len(pools) > SHARED_POOLS_PER_CALL_MAX:
        raise BadRequest(
            f"{where} lists {len(pools)} shared pools, but a call is limited to "
            f"{SHARED_POOLS_PER_CALL_MAX}"
        )


def _read_declared(handler: Handler) -> dict[str | None, list[str]]:
    """Returns the declared pools by object key. None stands for all other keys."""
    common = handler.metadata.get(METADATA, "").split()
    declared: dict[str | None, list[str]] = {None: common}
    for name, text in handler.metadata.items():
        if name.startswith(f"{METADATA}:"):
            declared[name.partition(":")[2]] = common + text.split()
    return declared


def _pools_of(
    target: Target, handler: Handler, names: list[str], ruleset: Ruleset, ranks: Mapping[str, int]
) -> list[Pool]:
    chosen: dict[str, Membership] = {}
    for text in names:
        chosen[first_name(text)] = Membership(handlers="", pool=text)
    # If several memberships in the same pool match, the most specific pattern wins.
    for membership in sorted(ruleset.memberships.values(), key=_exactness):
        if covers((membership.handlers,), target):
            chosen[first_name(membership.pool)] = membership
    pools: list[Pool] = []
    for name, membership in chosen.items():
        if membership.disabled:
            continue
        try:
            rank = ranks.get(name, RANK_DEFAULT)
            parts = parse_pool(membership.pool, read_defaults(handler.metadata))
            pools.append(Pool(rank, name, parts, membership.urgency))
        except Unprocessable as error:
            log.warning("pools.metadata.invalid", handler=target.text(), reason=error)
    if len(pools) > SHARED_POOLS_PER_CALL_MAX:
        pools.sort(key=lambda pool: (pool.rank, pool.name))
        left_out = [pool.name for pool in pools[SHARED_POOLS_PER_CALL_MAX:]]
        log.warning("pools.too_many", handler=target.text(), left_out=left_out)
    return pools[:SHARED_POOLS_PER_CALL_MAX]


def _exactness(membership: Membership) -> tuple[bool, int]:
    return "*" not in membership.handlers, len(membership.handlers)


def _fill(part: Template, values: TemplateValues) -> str:
    text = part.fill(values)
    return text if part.is_constant else as_name(text)
