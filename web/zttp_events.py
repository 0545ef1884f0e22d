"""Translates events of ``zttp`` into those of the codec interface, for both versions of HTTP."""

import zttp

from perdure.web.codec_interface import Broken, Headers, RequestHead
from perdure.web.error_responses import HEAD_TOO_LARGE

STATUS_MAX = 599
"""The highest status that zttp can send, although HTTP allows three digits."""


def request_head(event: zttp.Request, stream: int) -> RequestHead:
    """Returns the head of a request, with the codec's own stream number."""
    headers = lowered(event.headers)
    expects = event.expect_continue
    for name, value in headers:  # zttp reports it for HTTP/1 only
        if name == b"expect" and value.lower() == b"100-continue":
            expects = True
    if event.http_version == b"1.0":
        expects = False  # such clients take an interim response for the final one
    return RequestHead(stream, event.method, event.target, headers, expects)


def lowered(headers: list[tuple[bytes, bytes]] | zttp.HeaderBlock) -> Headers:
    """Returns the headers as a list, with names in lower case."""
    if isinstance(headers, zttp.HeaderBlock):
        return headers.to_list(lowercase_names=True)
    return headers


def broken(error: zttp.ProtocolError) -> Broken:
    """Returns the event for a parser's error."""
    return HEAD_TOO_LARGE if is_too_large(error) else Broken(str(error), 400)


def is_too_large(error: zttp.ProtocolError) -> bool:
    """Returns whether a head exceeds a limit of the parser."""
    return "size limit" in str(error)
