"""Reads times that identify an instant, but aren't written in RFC 3339.

Workers read them, so nodes must know them too, or they would refuse a valid input.
"""

import re
from datetime import datetime

# Other names of zones are ambiguous: CST is used in both Chicago and Shanghai.
_ZONED = re.compile(
    r"(?P<date>\d{4}-\d\d-\d\d[T ]|(?:\w{3}, )?\d\d? [A-Z][a-z]{2} \d{4} )"
    r"(?P<clock>\d\d:\d\d(?::\d\d(?:[.,]\d+)?)?) ?"
    r"(?:UTC|GMT|Z|(?P<hours>[+-]\d\d)(?::?(?P<minutes>[0-5]\d))?)",
    re.ASCII,
)


def to_rfc_3339(text: str) -> str:
    """Converts a time such as ``2016-08-12 15:23:28 UTC`` to RFC 3339.

    The time must be in the format of ISO 8601 or of emails, and end with an offset, ``UTC`` or
    ``GMT``. Any other text is returned unchanged.
    """
    from email.utils import parsedate_to_datetime  # rarely needed, and slow to import

    if (match := _ZONED.fullmatch(text)) is None:
        return text
    local = match["date"] + match["clock"]
    offset = (match["hours"] or "+00") + (match["minutes"] or "00")
    try:
        if local[:4].isdigit():
            time = datetime.fromisoformat(local + offset)
        else:
            time = parsedate_to_datetime(f"{local} {offset.replace('-0000', '+0000')}")
    except ValueError:
        return text
    return text if time.tzinfo is None else time.isoformat()
