"""Turns arbitrary values into parts of pool names, identically on servers and in clients."""

import re
from hashlib import blake2b

_PART = re.compile(r"[A-Za-z0-9_.-]{1,36}")
_QUOTED = re.compile(r'"(?:[^"]|"")*"')
_TYPED_PART = re.compile(rf"({_QUOTED.pattern}|[^/]*)/")


def as_name(text: str) -> str:
    """Makes ``text`` usable as part of a pool name, by hashing it if it isn't already valid."""
    if _PART.fullmatch(text):
        return text
    return "h." + blake2b(text.encode(), digest_size=16).hexdigest()


def split_pattern(text: str) -> list[str]:
    """Splits an operator's pattern at each slash that isn't inside a quoted part."""
    return _TYPED_PART.findall(text.strip().removesuffix("/") + "/")


def unquote_part(part: str) -> str:
    """Removes any double quotes around a part. Inside them, two quotes stand for one."""
    return part[1:-1].replace('""', '"') if _QUOTED.fullmatch(part) else part
