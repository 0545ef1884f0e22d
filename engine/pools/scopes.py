"""Parses and validates the scopes, limit keys and priorities that callers supply."""

import re

from perdure.engine.tables.invocations import PRIORITY_LOWEST, FlowControl

_NAME = "[A-Za-z0-9_.-]{1,36}"
_SCOPE = re.compile(_NAME)
_LIMIT_KEY = re.compile(f"{_NAME}(/{_NAME})?/?")


class ScopeError(ValueError):
    """Raised for an invalid scope, limit key or priority. The message is shown to users."""


def parse_flow(scope: str, limit_key: str) -> FlowControl | None:
    """Parses a scope and a limit key. Returns None if both are empty.

    Raises:
        ScopeError: Either value is malformed, or a limit key is given without a scope.
    """
    if not scope and not limit_key:
        return None
    if scope:
        check_scope(scope)
    if limit_key and not _LIMIT_KEY.fullmatch(limit_key):
        raise ScopeError(
            f"limit key {limit_key!r} is invalid: use one name, or two separated by a slash. Each "
            "name must be 1 to 36 letters, digits, underscores, dots or hyphens"
        )
    if not scope:
        raise ScopeError("a limit key needs a scope")
    return FlowControl(scope, limit_key.removesuffix("/"))


def parse_priority(text: str) -> int:
    """Parses a priority from 0 (highest) to 7 (lowest).

    Raises:
        ScopeError: The text isn't a valid priority.
    """
    if len(text) != 1 or not "0" <= text <= str(PRIORITY_LOWEST):
        raise ScopeError(
            f"urgency {text!r} is invalid: use 0 (highest priority) to {PRIORITY_LOWEST} (lowest)"
        )
    return int(text)


def is_name(text: str) -> bool:
    """Returns whether a string is a valid scope or limit key segment."""
    return _SCOPE.fullmatch(text) is not None


def check_scope(scope: str) -> None:
    """Raises ``ScopeError`` if the scope is malformed."""
    if not is_name(scope):
        raise ScopeError(
            f"scope {scope!r} is invalid: use 1 to 36 letters, digits, underscores, dots or hyphens"
        )
