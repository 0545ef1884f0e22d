"""Support for options that need perdure's server, such as labels and deadlines.

Per-call options are sent as headers. Restate's server would silently ignore the options, so this
module also provides warnings for that case.
"""

from collections.abc import Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from perdure.core.labels import DEADLINE_HEADER, LABELS_HEADER, format_labels
from perdure.core.limits import UNIQUE_HEADER_BYTES_MAX
from perdure.sdk.api.input_templates import find_pointers
from perdure.sdk.api.labels import LabelValues, format_deadline, to_labels
from perdure.sdk.api.pools import LIMITS, pool_metadata
from perdure.sdk.api.unique import HEADER as UNIQUE_HEADER
from perdure.sdk.api.unique import Unique, unique_text
from perdure.sdk.options import Duration
from perdure.sdk.own_log import warn_unsupported

if TYPE_CHECKING:
    from perdure.sdk.api.handlers import Handler

OPTION_HEADERS = {LABELS_HEADER: "labels", DEADLINE_HEADER: "deadline", UNIQUE_HEADER: "unique"}
"""Maps each header to the name of the ``using()`` argument that sets it."""


def add_option_headers(
    headers: Mapping[str, str] | None,
    labels: LabelValues | None,
    deadline: Duration | datetime | None,
    unique: Unique | str | None,
) -> dict[str, str]:
    """Returns a copy of ``headers``, extended with the call's labels, deadline and unique key.

    Raises:
        TypeError, ValueError: An option is invalid.
    """
    found = dict(headers or {})
    if labels:
        found[LABELS_HEADER] = format_labels(to_labels(labels))
    if deadline is not None:
        found[DEADLINE_HEADER] = format_deadline(deadline)
    if unique is not None:
        found[UNIQUE_HEADER] = quote(unique_text(unique), safe=":")
    return found


def check_unique_header(headers: Mapping[str, str]) -> None:
    """Checks that a client's unique key fits in an HTTP request.

    Raises:
        ValueError: The key is too long.
    """
    if (size := len(headers.get(UNIQUE_HEADER, ""))) > UNIQUE_HEADER_BYTES_MAX:
        raise ValueError(
            f"the unique key is {size:,} bytes when percent-encoded, which exceeds the limit of "
            f"{UNIQUE_HEADER_BYTES_MAX:,}. Use an ID or a hash instead"
        )


def warn_of_call_options(handler: "Handler[..., Any]", headers: Mapping[str, str]) -> None:
    """Warns that the server will ignore any call options in ``headers``.

    Call this only if the server doesn't support them.
    """
    if names := [name for header, name in OPTION_HEADERS.items() if header in headers]:
        warn_unsupported(f"a call of {handler!r}", ", ".join(names))


def warn_of_declared_options(handler: "Handler[..., Any]", *, has_codec: bool) -> None:
    """Warns about handler options that Restate's server will ignore.

    The caller must already have checked that the server doesn't support them.
    """
    options = handler.options
    retry = options.retry or handler.service.service_options.retry
    used = {
        "labels": bool(options.labels),
        "deadline": options.deadline is not None,
        "unique": options.unique is not None,
        "the limits of a Pool": LIMITS in pool_metadata(options.pools),
        "Retry(total=...)": retry is not None and retry.total is not None,
        "Retry(jitter=...)": retry is not None and retry.jitter is not None,
        "{input:...} templates with a codec": has_codec and bool(find_pointers(handler)),
    }
    if names := [name for name, is_used in used.items() if is_used]:
        warn_unsupported(repr(handler), ", ".join(names))
