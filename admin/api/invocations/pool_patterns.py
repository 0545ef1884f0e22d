"""Translates the pool names and patterns that operators type into their stored form.

A call's pool contains a hash in place of any long or unusual value, such as a tenant's email
address. Hashing patterns in the same way lets operators use the value or the hash, and needs no
support from the engine.
"""

import re
from collections.abc import Iterable
from itertools import chain

from perdure.admin.api.http.context import Context
from perdure.core.errors import Unprocessable
from perdure.core.pool_names import as_name, split_pattern, unquote_part
from perdure.node.registry.memberships import PARTS_MAX, is_shared_name
from perdure.node.registry.pool_members import declared_pools
from perdure.node.ruleset.rules import parse_pattern

# Hashing a glob, a placeholder or an unclosed quote would create a rule that never matches.
_MISTAKE = re.compile(r'^$|^"|\*|\{(input:|header:|(key|scope|service|handler)\})')


def resolve_pattern(context: Context, text: str) -> str:
    """Applies ``hash_pattern``, given the cluster's pools and rules."""
    ruleset = context.rule_store.ruleset
    joined = (each.pool for each in ruleset.memberships.values())
    declared = declared_pools(context.registry.registry).values()
    return hash_pattern(text, chain(ruleset.rules, joined, *declared))


def hash_pattern(text: str, known: Iterable[str] = ()) -> str:
    """Validates a pattern, and hashes the long or unusual values below a shared pool.

    A part that is spelled out in one of the ``known`` templates or patterns stays as it is, because
    calls hash only the values of placeholders.

    Raises:
        Unprocessable: The pattern is malformed.
    """
    root, *parts = split_pattern(text)
    if not is_shared_name(root):
        return parse_pattern(text)
    if len(parts) >= PARTS_MAX or any(map(_is_mistake, parts)):
        raise Unprocessable(
            f"pattern {text!r} is invalid: use one to three parts, separated by slashes. Each part "
            "after the first is * or a value. Put a value in double quotes if it contains / or *, "
            f'as in {root}/"acme/eu"'
        )
    siblings = [name.split("/")[1:] for name in known if name.startswith(f"{root}/")]
    names = [root]
    for depth, part in enumerate(parts):
        is_fixed = any(each[depth : depth + 1] == [part] for each in siblings)
        names.append(part if part == "*" or is_fixed else as_name(unquote_part(part)))
    return "/".join(names)


def _is_mistake(part: str) -> bool:
    return part != "*" and unquote_part(part) == part and _MISTAKE.search(part) is not None
