"""Converts ``zttp`` events to codec events, for both HTTP/1 and HTTP/2."""

import zttp

from perdure.web.codec_interface import Broken, Headers, RequestHead
from perdure.web.error_responses import HEAD_TOO_LARGE

STATUS_MAX = 599
"""The highest status code that zttp can send, although HTTP's syntax allows up to 999."""


def request_head(event: zttp.Request, stream: int) -> RequestHead:
    """Converts a zttp request to a ``RequestHead`` with the given stream id."""
    headers = lowered(event.headers)
    expects = event.expect_continue
    for name, value in headers:  # zttp detects this header only in HTTP/1.
        if name == b"expect" and value.lower() == b"100-continue":
            expects = True
    if event.http_version == b"1.0":
        expects = False  # HTTP/1.0 clients would mistake it for the final response.
    return RequestHead(stream, event.method, event.target, headers, expects)


def lowered(headers: list[tuple[bytes, bytes]] | zttp.HeaderBlock) -> Headers:
    """Returns the headers as a list, with names in lower case."""
    if isinstance(headers, zttp.HeaderBlock):
        return headers.to_list(lowercase_names=True)
    return headers


def broken(error: zttp.ProtocolError) -> Broken:
    """Converts a parse error to a ``Broken`` event."""
    return HEAD_TOO_LARGE if is_too_large(error) else Broken(str(error), 400)


def is_too_large(error: zttp.ProtocolError) -> bool:
    """Returns whether a parse error was caused by oversized headers."""
    return "size limit" in str(error)
