"""The size of what can be recorded."""

from perdure.core.limits import FRAME_BYTES_MAX
from perdure.sdk.errors import NeedsCorrection

_FIELDS_BYTES = 64  # those around a value, in its message
_MIB = 1024 * 1024


def check_size(content: bytes, what: str, place: str = "?") -> None:
    """Checks that the server takes a value. It would refuse it again in each retry.

    ``place``: the line of the user that records it.

    Raises:
        NeedsCorrection: it is too large.
    """
    if len(content) + _FIELDS_BYTES >= FRAME_BYTES_MAX:
        where = f" ({place})" if place != "?" else ""
        raise NeedsCorrection(
            f"{what} is {len(content) / _MIB:.1f} MiB, which exceeds the "
            f"{FRAME_BYTES_MAX // _MIB} MiB limit. Store it elsewhere, such as in object storage, "
            f"and record only a reference to it{where}"
        )
