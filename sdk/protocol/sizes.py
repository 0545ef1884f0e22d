"""Enforces the size limit on recorded values."""

from perdure.core.limits import FRAME_BYTES_MAX
from perdure.sdk.errors import NeedsCorrection

_FIELDS_BYTES = 64  # allows for the other fields in a value's message
_MIB = 1024 * 1024


def check_size(content: bytes, what: str, location: str = "?") -> None:
    """Raises ``NeedsCorrection`` if a value is too large for the journal.

    The error pauses the invocation, since the server would reject the value on every retry. In the
    error message, ``what`` describes the value and ``location`` points to the source code.
    """
    if len(content) + _FIELDS_BYTES >= FRAME_BYTES_MAX:
        where = f" ({location})" if location != "?" else ""
        raise NeedsCorrection(
            f"{what} is {len(content) / _MIB:.1f} MiB, which exceeds the "
            f"{FRAME_BYTES_MAX // _MIB} MiB limit. Store it elsewhere, such as in object storage, "
            f"and record only a reference to it{where}"
        )
