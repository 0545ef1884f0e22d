"""The admin API's request and response types, and its error format."""

from codecs import BOM_UTF8
from collections.abc import AsyncIterator
from typing import NamedTuple, Protocol, TypeVar

import msgspec

from perdure.access.caller import ANONYMOUS, Caller
from perdure.admin.api.http.parameters import Parameter
from perdure.core.errors import (
    BadRequest,
    MethodNotAllowed,
    PerdureError,
    Unprocessable,
    UnsupportedMediaType,
)
from perdure.core.ids import IdError, InvocationId, parse_deployment_id, parse_invocation_id
from perdure.web.codec_interface import Headers

T = TypeVar("T")

_JSON = (b"content-type", b"application/json")
_ENCODE = msgspec.json.Encoder().encode


class Error(msgspec.Struct):
    """The body of an error response."""

    message: str
    restate_code: str


class Chunks(Protocol):
    """A streamed response body, which is closed if the client disconnects."""

    def __aiter__(self) -> AsyncIterator[bytes]: ...

    async def aclose(self) -> None: ...


class Response(NamedTuple):
    """An HTTP response. The server adds the length and date headers."""

    status: int
    headers: Headers
    body: bytes = b""
    # For a streamed response, the data that follows ``body``.
    chunks: Chunks | None = None


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """A parsed request, as passed to an endpoint."""

    method: str
    # The API version from the path prefix, or 0 if there is no prefix.
    version: int
    parameters: dict[str, str]
    query: dict[str, str]
    content_type: str | None
    body: bytes
    accept: str | None = None
    # The unparsed path and query.
    target: str = ""
    # The client's headers. Empty if the request came from another node.
    headers: Headers = []
    caller: Caller = ANONYMOUS
    # The client's IP address. Empty if the request came from another node.
    address: str = ""
    # True if the connection is unfit to carry credentials.
    lacks_tls: bool = False
    warnings: list[str] = []

    def ignore(self, reason: str, **fields: object) -> None:
        """Warns the client that it has set request fields that have no effect.

        Pass each field's value as a keyword argument. Only truthy values produce a warning.
        """
        self.warnings.extend(f"`{name}` is ignored: {reason}" for name in fields if fields[name])

    def json(self, shape: type[T]) -> T:
        """Decodes the JSON body into the given type.

        Raises:
            UnsupportedMediaType: The content type isn't JSON.
            BadRequest: The body isn't valid JSON.
            Unprocessable: The body doesn't match the type.
        """
        media = (self.content_type or "").partition(";")[0].strip().lower()
        if media != "application/json" and not media.endswith("+json"):
            raise UnsupportedMediaType("send the body with content-type: application/json")
        try:
            return msgspec.json.decode(self.body.removeprefix(BOM_UTF8), type=shape)
        except msgspec.ValidationError as error:
            raise Unprocessable(f"invalid request body: {error}") from error
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise BadRequest(f"the body is not valid JSON: {error}") from error

    def get(self, parameter: Parameter[T]) -> T:
        """Returns the parsed value of a query parameter.

        Raises:
            BadRequest: The value can't be parsed.
        """
        return parameter.read(self.query)


def json_response(status: int, document: object, *headers: tuple[bytes, bytes]) -> Response:
    return Response(status, [_JSON, *headers], _ENCODE(document))


def empty_response(status: int) -> Response:
    return Response(status, [])


def error_response(error: PerdureError, *headers: tuple[bytes, bytes]) -> Response:
    """Builds an error response in the format that Restate's clients can decode."""
    if isinstance(error, MethodNotAllowed):
        headers = (*headers, (b"allow", error.allowed.encode()))
    return json_response(error.http_status, Error(str(error), error.code), *headers)


def parse_invocation(text: str) -> InvocationId:
    """Parses an invocation ID from a request.

    Raises:
        BadRequest: The ID is invalid.
    """
    try:
        return parse_invocation_id(text)
    except IdError as error:
        raise BadRequest(
            f"invocation_id {text!r} is not valid: {error}. Use a complete id starting with inv_1, "
            "as shown by `perdure invocations list`"
        ) from error


def check_deployment_id(text: str) -> str:
    """Validates a deployment ID from a request, and returns it unchanged.

    Raises:
        BadRequest: The ID is invalid.
    """
    try:
        parse_deployment_id(text)
    except IdError as error:
        raise BadRequest(f"deployment {text!r} is not valid: {error}") from error
    return text
