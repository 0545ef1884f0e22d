"""Escapes the control characters that JSON encoders leave in their output.

JSON only requires escapes below U+0020, but terminals also act on C1 controls and bidirectional
overrides. Escaping everything outside ASCII would make most languages unreadable.
"""

import json
import re

_CANDIDATES = re.compile(r"[^\t\n -~]+")


def escape_json(text: str) -> str:
    """Escapes the unprintable characters in JSON text, without changing its decoded value."""
    return _CANDIDATES.sub(_escape, text)


def _escape(match: re.Match[str]) -> str:
    if match[0].isprintable():
        return match[0]
    return "".join(each if each.isprintable() else json.dumps(each)[1:-1] for each in match[0])
