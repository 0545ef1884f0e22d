"""Serializes error responses for malformed requests.

The codec is unusable after a parse error, so these responses are built by hand.
"""

import json

from perdure.core.limits import HEADER_LIST_BYTES_MAX
from perdure.web.codec_interface import Broken

HEAD_TOO_LARGE = Broken(
    f"the path and headers together exceed the limit of {HEADER_LIST_BYTES_MAX} bytes: send fewer "
    "or smaller headers, such as cookies",
    431,
)

JSON_TYPE = (b"content-type", b"application/json")
_HEADERS, _DATA = 1, 0
_END_HEADERS, _END_STREAM = 4, 1
# HPACK literals without indexing, using static table names 8 (:status) and 31 (content-type).
_STATUS = b"\x08\x03%d"
_TYPE = b"\x0f\x10\x10application/json"


def http1_rejection(broken: Broken) -> bytes:
    """Serializes an HTTP/1.1 error response with a JSON body and ``Connection: close``."""
    from http import HTTPStatus  # few nodes ever need it

    body = rejection_body(broken)
    return (
        b"HTTP/1.1 %d %s\r\ncontent-type: application/json\r\ncontent-length: %d\r\n"
        b"connection: close\r\n\r\n%s"
        % (broken.status, HTTPStatus(broken.status).phrase.encode(), len(body), body)
    )


def http2_rejection(broken: Broken, stream: int) -> bytes:
    """Serializes an HTTP/2 error response as a HEADERS frame and a DATA frame."""
    head = _STATUS % broken.status + _TYPE
    return _frame(_HEADERS, _END_HEADERS, stream, head) + _frame(
        _DATA, _END_STREAM, stream, rejection_body(broken)
    )


def rejection_body(broken: Broken) -> bytes:
    """Returns a JSON body that describes the error."""
    return json.dumps({"code": broken.status, "message": broken.reason}).encode()


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes((kind, flags)) + stream.to_bytes(4) + payload
