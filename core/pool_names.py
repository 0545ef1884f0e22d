"""Turns arbitrary values into parts of pool names, identically on servers and in clients."""

import re
from hashlib import blake2b

_PART = re.compile(r"[A-Za-z0-9_.-]{1,36}")


def as_name(text: str) -> str:
    """Makes ``text`` usable as part of a pool name, by hashing it if it isn't already valid."""
    if _PART.fullmatch(text):
        return text
    return "h." + blake2b(text.encode(), digest_size=16).hexdigest()
