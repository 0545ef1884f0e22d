"""Serves raw payloads as downloads that browsers won't render or execute.

Payloads come from a service's callers, and could be HTML containing scripts. They are therefore
sent as binary attachments, with a content security policy that sandboxes them.
"""

import re

from perdure.admin.api.http import parameters
from perdure.admin.api.http.requests import Error, Response, json_response
from perdure.core.errors import BadRequest

RANGE = parameters.text(
    "range", "Return only this byte range, in the format of the `Range` header: `bytes=0-65535`."
)

_RANGE = re.compile(r"\s*bytes\s*=\s*([0-9]{0,18})\s*-\s*([0-9]{0,18})\s*", re.ASCII)
_UNSAFE = re.compile(r"[^0-9A-Za-z_.-]+", re.ASCII)


def payload_response(value: bytes, name: str, byte_range: str | None) -> Response:
    """Builds a download response for a payload, or for the requested byte range.

    Raises:
        BadRequest: The range is malformed.
    """
    headers = [
        (b"content-type", b"application/octet-stream"),
        (b"content-disposition", f'attachment; filename="{_UNSAFE.sub("-", name)}"'.encode()),
        (b"content-security-policy", b"sandbox; default-src 'none'"),
        (b"accept-ranges", b"bytes"),
    ]
    if byte_range is None:
        return Response(200, headers, value)
    start, end = _parse_range(byte_range, len(value))
    if not value:  # no range is satisfiable for an empty payload
        return Response(200, headers)
    if start >= end:
        size = "1 byte" if len(value) == 1 else f"{len(value)} bytes"
        error = Error(f"range {byte_range!r}: the value is only {size} long", BadRequest.code)
        return json_response(416, error, (b"content-range", f"bytes */{len(value)}".encode()))
    headers.append((b"content-range", f"bytes {start}-{end - 1}/{len(value)}".encode()))
    return Response(206, headers, value[start:end])


def _parse_range(byte_range: str, size: int) -> tuple[int, int]:
    """Parses a ``Range`` header into a half-open range of byte offsets."""
    match = _RANGE.fullmatch(byte_range)
    if match is None or not any(match.groups()):
        raise BadRequest(f"range {byte_range!r}: expected one range like bytes=0-65535")
    first, last = match.groups()
    if not first:  # a suffix range, such as bytes=-500
        return max(size - int(last), 0), size
    return int(first), min(int(last) + 1, size) if last else size
