"""Converts between HTTP messages and AWS Lambda's JSON payloads.

Bodies are base64-encoded. They can also be compressed if the SDK supports Zstandard.
"""

import base64
import binascii

import msgspec
import zstandard

from perdure.core.limits import FUNCTION_BODY_BYTES_MAX
from perdure.web.codec_interface import Headers

_COMPRESSION_LEVEL = 3


class BadPayload(ValueError):
    """Raised when a Lambda function's return value isn't a valid HTTP response."""


class FunctionResponse(msgspec.Struct, frozen=True):
    """The HTTP response that a Lambda function returned. Header names are lowercase."""

    status: int
    headers: Headers
    body: bytes


class _Request(msgspec.Struct, rename="camel"):
    path: str
    http_method: str
    headers: dict[str, str]
    body: str
    is_base64_encoded: bool = msgspec.field(name="isBase64Encoded", default=True)


class _Response(msgspec.Struct, rename="camel"):
    status_code: int
    headers: dict[str, str] | None = None
    body: str | None = None
    is_base64_encoded: bool = msgspec.field(name="isBase64Encoded", default=False)


def encode_request(
    method: str,
    path: str,
    headers: Headers,
    body: bytes,
    compression_threshold: int | None,
) -> bytes:
    """Encodes a request as a Lambda payload. For repeated headers, the last value wins.

    Bodies of at least ``compression_threshold`` bytes are compressed. Pass None if the SDK doesn't
    support compression.
    """
    fields = {name.decode("latin-1"): value.decode("latin-1") for name, value in headers}
    if compression_threshold is not None:
        fields["accept-encoding"] = "zstd"
        if body and len(body) >= compression_threshold:
            body = _compress(body)
            fields["content-encoding"] = "zstd"
    text = base64.b64encode(body).decode()
    return msgspec.json.encode(_Request(path, method, fields, text))


def decode_response(payload: bytes) -> FunctionResponse:
    """Decodes the payload that a function returned.

    Raises:
        BadPayload: The payload isn't a valid response.
    """
    if not payload:
        raise BadPayload("the function returned nothing")
    try:
        response = msgspec.json.decode(payload, type=_Response)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise BadPayload(f"the function didn't return a response: {error}") from error
    fields = [
        (name.lower().encode("latin-1", "replace"), value.encode("latin-1", "replace"))
        for name, value in (response.headers or {}).items()
    ]
    body = (response.body or "").encode()
    if response.is_base64_encoded:
        try:
            body = base64.b64decode(body, validate=True)
        except binascii.Error as error:
            raise BadPayload(f"the function didn't return a response: {error}") from error
    if dict(fields).get(b"content-encoding") == b"zstd":
        body = _decompress(body)
    return FunctionResponse(response.status_code, fields, body)


def _compress(body: bytes) -> bytes:
    return zstandard.ZstdCompressor(level=_COMPRESSION_LEVEL).compress(body)


def _decompress(body: bytes) -> bytes:
    try:
        with zstandard.ZstdDecompressor().stream_reader(body, read_across_frames=True) as reader:
            decompressed = reader.read(FUNCTION_BODY_BYTES_MAX + 1)
    except zstandard.ZstdError as error:
        raise BadPayload(f"the function's response can't be decompressed: {error}") from error
    if len(decompressed) > FUNCTION_BODY_BYTES_MAX:
        raise BadPayload(f"the function's response exceeds {FUNCTION_BODY_BYTES_MAX} bytes")
    return decompressed
