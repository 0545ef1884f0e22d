"""Requests and responses of the admin API as values, and the one format of its errors. Pure."""

from codecs import BOM_UTF8
from collections.abc import AsyncIterator
from typing import NamedTuple, Protocol, TypeVar

import msgspec

from perdure.admin.api.http.parameters import Parameter
from perdure.core.errors import (
    BadRequest,
    MethodNotAllowed,
    PerdureError,
    Unprocessable,
    UnsupportedMediaType,
)
from perdure.core.ids import IdError, InvocationId, parse_deployment_id, parse_invocation_id
from perdure.node.access.caller import ANONYMOUS, Caller
from perdure.web.codec_interface import Headers

T = TypeVar("T")

_JSON = (b"content-type", b"application/json")
_ENCODE = msgspec.json.Encoder().encode


class Error(msgspec.Struct):
    """The error of a failed request."""

    message: str
    restate_code: str


class Chunks(Protocol):
    """Chunks of a response body that is still produced; closed when the client disconnects."""

    def __aiter__(self) -> AsyncIterator[bytes]: ...

    async def aclose(self) -> None: ...


class Response(NamedTuple):
    """A response without length and date. ``chunks``: what follows ``body``, if it is streamed."""

    status: int
    headers: Headers
    body: bytes = b""
    chunks: Chunks | None = None


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """A request at its endpoint.

    ``version``: of the API, from the path's prefix; 0 without one. ``target`` and ``headers`` are
    as the client sent them, and ``address`` is the client's. A request of another node has neither
    headers nor address.
    """

    method: str
    version: int
    parameters: dict[str, str]
    query: dict[str, str]
    content_type: str | None
    body: bytes
    accept: str | None = None
    target: str = ""
    headers: Headers = []
    caller: Caller = ANONYMOUS
    address: str = ""
    warnings: list[str] = []

    def ignore(self, reason: str, **fields: object) -> None:
        """Warns about any of these fields that are set, because the endpoint ignores them."""
        self.warnings.extend(f"`{name}` is ignored: {reason}" for name in fields if fields[name])

    def json(self, shape: type[T]) -> T:
        """Decodes the body as JSON of a type.

        Raises:
            UnsupportedMediaType: the content type is not JSON.
            BadRequest, Unprocessable: the body is not JSON; it doesn't fit the type.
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
        """Returns a parameter of the query.

        Raises:
            BadRequest: its value can't be parsed.
        """
        return parameter.read(self.query)


def json_response(status: int, document: object, *headers: tuple[bytes, bytes]) -> Response:
    """Makes a response with a JSON body."""
    return Response(status, [_JSON, *headers], _ENCODE(document))


def empty_response(status: int) -> Response:
    """Makes a response without a body."""
    return Response(status, [])


def error_response(error: PerdureError, *headers: tuple[bytes, bytes]) -> Response:
    """Makes the response for an error; known clients read ``message`` and ``restate_code``."""
    if isinstance(error, MethodNotAllowed):
        headers = (*headers, (b"allow", error.allowed.encode()))
    return json_response(error.http_status, Error(str(error), error.code), *headers)


def parse_invocation(text: str) -> InvocationId:
    """Parses an invocation id of a path or body.

    Raises:
        BadRequest: the text is not an invocation id.
    """
    try:
        return parse_invocation_id(text)
    except IdError as error:
        raise BadRequest(f"invocation_id {text!r} is not valid: {error}") from error


def check_deployment_id(text: str) -> str:
    """Returns a deployment id of a path or query.

    Raises:
        BadRequest: the text is not a deployment id.
    """
    try:
        parse_deployment_id(text)
    except IdError as error:
        raise BadRequest(f"deployment {text!r} is not valid: {error}") from error
    return text
