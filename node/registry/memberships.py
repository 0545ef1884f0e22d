"""Edits to memberships, the cluster rules that assign handlers to shared pools."""

import re

import msgspec

from perdure.core.errors import BadRequest, NotFound, Unprocessable
from perdure.core.limits import MEMBERSHIPS_MAX
from perdure.engine.tables.ruleset import Membership
from perdure.node.ruleset.ranks import Ranks, first_name
from perdure.node.ruleset.register import Ruleset
from perdure.proto.input_values import Defaults
from perdure.proto.templates import Template

PRIORITY_LOWEST = 7

_HANDLERS = re.compile(r"([A-Za-z0-9_.-]+\*?|\*)(/([A-Za-z0-9_]+\*?|\*))?", re.ASCII)
PARTS_MAX = 3
_PART = re.compile(r"(?:\{[^{}]*\}|[^/])+")  # slashes in braces belong to a JSON Pointer
_NAME = re.compile(r"@[A-Za-z0-9_.-]{1,35}")


def name_of(handlers: str, pool: str) -> str:
    """Returns the key under which a membership is stored, such as ``Agent/* @openai``.

    Only the first component of ``pool`` is used, so a handler pattern has at most one membership in
    each top-level pool.
    """
    return f"{handlers} {first_name(pool)}"


def put_membership(ruleset: Ruleset, membership: Membership, now_ms: int) -> Ruleset:
    """Returns a copy of the ruleset with a membership added or replaced.

    Raises:
        Unprocessable: A field is invalid, or there would be too many memberships.
    """
    handlers, pool = membership.handlers.strip(), membership.pool.strip()
    if not _HANDLERS.fullmatch(handlers):
        raise Unprocessable(
            f"{handlers!r} is not a valid handler pattern: use a form such as Agent/* or Agent/run"
        )
    parse_pool(pool)
    priority = membership.urgency
    if priority is not None and not 0 <= priority <= PRIORITY_LOWEST:
        raise Unprocessable(f"urgency must be from 0 (highest priority) to {PRIORITY_LOWEST}")
    ranks = Ranks(ruleset)
    rank = ranks.choose(pool, membership.rank)
    name = name_of(handlers, pool)
    known = ruleset.memberships.get(name)
    updated = msgspec.structs.replace(
        membership,
        handlers=handlers,
        pool=pool,
        rank=rank,
        modified_at_ms=known.modified_at_ms if known is not None else now_ms,
    )
    if updated == known:
        return ruleset
    if known is None and len(ruleset.memberships) >= MEMBERSHIPS_MAX:
        raise Unprocessable(f"a cluster is limited to {MEMBERSHIPS_MAX} memberships: remove some")
    updated = msgspec.structs.replace(updated, modified_at_ms=now_ms)
    memberships = {**ruleset.memberships, name: updated}
    return ranks.settle(msgspec.structs.replace(ruleset, memberships=memberships))


def remove_membership(ruleset: Ruleset, handlers: str, pool: str) -> Ruleset:
    """Returns a copy of the ruleset with a membership removed.

    Raises:
        NotFound: There is no such membership.
    """
    name = name_of(handlers.strip(), pool.strip())
    if name not in ruleset.memberships:
        raise NotFound(f"{handlers!r} is not a member of {first_name(pool.strip())!r}")
    left = {key: each for key, each in ruleset.memberships.items() if key != name}
    return msgspec.structs.replace(ruleset, memberships=left)


def is_shared_name(text: str) -> bool:
    """Returns whether ``text`` is a valid top-level shared pool name, such as ``@openai``."""
    return _NAME.fullmatch(text) is not None


def parse_pool(pool: str, defaults: Defaults = ()) -> tuple[Template, ...]:
    """Parses a name such as ``@openai/{header:x-tenant}`` into one template per component.

    The first component names the shared pool, and can't contain placeholders.

    Raises:
        Unprocessable: The name is malformed.
    """
    parts: list[str] = _PART.findall(pool)
    if (
        not parts
        or "/".join(parts) != pool
        or len(parts) > PARTS_MAX
        or not is_shared_name(parts[0])
    ):
        raise Unprocessable(
            f"{pool!r} is not a valid shared pool: use a form such as @openai or "
            "@openai/{header:x-tenant}, with one to three parts"
        )
    try:
        return tuple(Template(part, defaults) for part in parts)
    except BadRequest as error:
        raise Unprocessable(error.message) from error
