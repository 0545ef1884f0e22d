"""Scopes, limit keys and urgencies, as callers give them."""

import re

from perdure.engine.tables.invocations import PRIORITY_LOWEST, FlowControl

_NAME = "[A-Za-z0-9_.-]{1,36}"
_SCOPE = re.compile(_NAME)
_LIMIT_KEY = re.compile(f"{_NAME}(/{_NAME})?/?")


class ScopeError(ValueError):
    """Raised if a scope or limit key is invalid. The message is a reason for users."""


def parse_flow(scope: str, limit_key: str) -> FlowControl | None:
    """Returns scope and limit key, or None without a scope. Empty texts count as absent.

    Raises:
        ScopeError: one of them is malformed, or there is a limit key without a scope.
    """
    if not scope and not limit_key:
        return None
    if scope:
        check_scope(scope)
    if limit_key and not _LIMIT_KEY.fullmatch(limit_key):
        raise ScopeError(
            f"limit key {limit_key!r} is invalid: use one or two parts, separated by a slash, of "
            "1 to 36 characters of A-Z a-z 0-9 _ . -"
        )
    if not scope:
        raise ScopeError("a limit key needs a scope")
    return FlowControl(scope, limit_key.removesuffix("/"))


def parse_priority(text: str) -> int:
    """Returns an urgency, from 0 (first) to 7.

    Raises:
        ScopeError: it is another text.
    """
    if len(text) != 1 or not "0" <= text <= str(PRIORITY_LOWEST):
        raise ScopeError(f"urgency {text!r} is invalid: use 0 (first) to {PRIORITY_LOWEST}")
    return int(text)


def is_name(text: str) -> bool:
    """Returns whether a text can be a scope, or a part of a limit key."""
    return _SCOPE.fullmatch(text) is not None


def check_scope(scope: str) -> None:
    """Checks that a scope is well-formed.

    Raises:
        ScopeError: it isn't.
    """
    if not is_name(scope):
        raise ScopeError(f"scope {scope!r} is invalid: use 1 to 36 characters of A-Z a-z 0-9 _ . -")
