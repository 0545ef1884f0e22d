"""Parses a send's ``?delay=`` parameter, an ISO 8601 or human-readable duration.

Examples are ``PT1M30S``, ``P1DT12H``, ``1h30m``, ``60 sec``, ``1.5s``, ``1 hour, 30 minutes`` and
``900ms``. Unlike other durations, a delay may have commas between its parts. It may also be a bare
integer of milliseconds, because one of Restate's clients sends that. Negative delays are rejected,
as are months and years, which have no fixed length.
"""

import re

from perdure.core.durations import exact_milliseconds
from perdure.core.errors import BadRequest
from perdure.core.limits import DELAY_MS_MAX

_SHOWN_LENGTH_MAX = 40
_BARE = re.compile(r"[0-9]{1,20}", re.ASCII)
_COMMA = re.compile(r"(?<=[a-zA-Zµ]) *, +(?=[0-9])")


def parse_delay_ms(text: str) -> int:
    """Returns the delay in whole milliseconds, rounded down.

    Raises:
        BadRequest: The text isn't a duration, or the delay exceeds the limit.
    """
    if _BARE.fullmatch(text):
        delay_ms = int(text)
    else:
        try:
            delay_ms = int(exact_milliseconds(_COMMA.sub(" ", text)))
        except ValueError as error:
            shown = text[:_SHOWN_LENGTH_MAX]
            raise BadRequest(f"delay {shown!r} is not a duration: {error}") from error
    if delay_ms > DELAY_MS_MAX:
        raise BadRequest(f"a delay of {delay_ms} ms exceeds the limit of {DELAY_MS_MAX} ms")
    return delay_ms
