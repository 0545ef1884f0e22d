"""Tells a server's error responses from those of a proxy in front of it.

The status can't, because a handler may fail with any code. Nor can a JSON body with a ``message``,
which API gateways send too.
"""

from collections.abc import Mapping
from typing import Literal

import msgspec

ID_HEADER = b"x-restate-id"
CUT_OFF_HEADER = (b"x-perdure-cut-off", b"true")
"""Marks a 503 from a node that is cut off from its cluster. Another node may be serving."""

Source = Literal["invocation", "ingress", "admin", "proxy"]


def find_source(headers: Mapping[bytes, bytes], body: bytes) -> Source:
    """Returns where an error response came from."""
    try:
        fields = msgspec.json.decode(body, type=dict[str, object])
    except (msgspec.MsgspecError, UnicodeError):
        fields = {}
    source = headers.get(b"x-restate-error-source", b"").decode("latin-1") or fields.get("source")
    if source == "ingress":
        return "ingress"
    # If a server doesn't name the source, the ID identifies an invocation's result.
    if source == "invocation" or ID_HEADER in headers:
        return "invocation"
    return "admin" if "restate_code" in fields else "proxy"


def is_proxy_failure(status: int, source: Source) -> bool:
    """Returns whether a proxy gave up on a request, which the server may still have accepted."""
    return source == "proxy" and (status >= 500 or status in (408, 429))
