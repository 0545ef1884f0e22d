"""Determines which shared pools a call counts against.

A handler's metadata declares pools as a space-separated list, for example
``perdure.pool: @openai/{header:x-tenant}``. The cluster rules can also make a handler a member of a
pool. If both name the same pool, the cluster rules take precedence.
"""

from collections.abc import Iterable, Mapping
from hashlib import blake2b
from typing import NamedTuple

from perdure.core.errors import BadRequest, Unprocessable
from perdure.core.limits import SHARED_POOLS_PER_CALL_MAX
from perdure.core.structured_logging import logger
from perdure.engine.hooks import covers
from perdure.engine.pools.scopes import is_name, parse_priority
from perdure.engine.tables.invocations import PRIORITY_DEFAULT, FlowControl, Target, make_flow
from perdure.engine.tables.ruleset import RANK_DEFAULT, Membership, ranks_in
from perdure.node.registry.memberships import parse_pool
from perdure.node.registry.model import Handler, Registry, Service
from perdure.node.registry.templates import Template, TemplateValues
from perdure.node.ruleset.ranks import first_name
from perdure.node.ruleset.register import Ruleset
from perdure.proto.input_values import read_defaults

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


class HandlerPools:
    """The shared pools that a handler's calls count against.

    They are sorted in the order that a call acquires its slots. See
    ``engine/pools/shared_pools.py``.
    """

    def __init__(self, pools: list[Pool]) -> None:
        self.pools = sorted(pools, key=lambda pool: (pool.rank, pool.name))
        fixed = [pool.urgency for pool in self.pools if pool.urgency is not None]
        self._priority = min(fixed, default=None)

    def enter(self, flow: FlowControl | None, values: TemplateValues) -> FlowControl | None:
        """Returns a call's flow control settings, with shared pools and a priority added.

        Pool names are templates, which are filled in from ``values``. If a pool membership
        specifies a priority, the call's priority header is ignored.

        Raises:
            ScopeError: The ``x-perdure-urgency`` header is invalid.
        """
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


def as_name(text: str) -> str:
    """Makes ``text`` usable as part of a pool name, by hashing it if it isn't already valid."""
    return text if is_name(text) else "h." + blake2b(text.encode(), digest_size=16).hexdigest()


def pools_in_effect(registry: Registry, ruleset: Ruleset) -> dict[str, HandlerPools]:
    """Maps each ``Service/handler`` to its shared pools. Handlers without pools are omitted."""
    by_handler: dict[str, HandlerPools] = {}
    ranks = ranks_in(ruleset.rules.items(), ruleset.memberships.values())
    for name in registry.latest:
        service = registry.service(name)
        for handler in service.handlers.values() if service is not None else ():
            target = Target(name, handler.name, None, 0)
            if pools := _pools_of(target, handler, ruleset, ranks):
                by_handler[f"{name}/{handler.name}"] = HandlerPools(pools)
    return by_handler


def check_declared(services: Iterable[Service]) -> None:
    """Validates the pools declared by services that are being registered.

    Raises:
        BadRequest: A handler declares an invalid pool, or too many pools.
    """
    for service in services:
        for handler in service.handlers.values():
            pools = handler.metadata.get(METADATA, "").split()
            where = f"the metadata {METADATA} of {service.name}/{handler.name}"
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


def _pools_of(
    target: Target, handler: Handler, ruleset: Ruleset, ranks: Mapping[str, int]
) -> list[Pool]:
    chosen: dict[str, Membership] = {}
    for text in handler.metadata.get(METADATA, "").split():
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
