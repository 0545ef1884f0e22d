"""Serializes the ``Response`` objects of ``requests`` and ``httpx``, so steps can return them.

This is what makes ``await step(httpx.get)(url)`` work. The payload consists of the prefix ``HTTP``,
a line of JSON with the status and headers, and the body. No JSON value starts with that prefix, so
a response can be recognized even if the step has no return annotation.

Only the method and URL of the request are stored, because its headers may contain credentials.
"""

import sys
from contextlib import suppress
from datetime import timedelta
from importlib import import_module
from io import BytesIO
from typing import Any, Literal, get_args

import msgspec

from perdure.sdk.serialization.codec_interface import Codec
from perdure.sdk.serialization.markers import HTTP_RESPONSE

_Library = Literal["requests", "httpx", "httpx2"]
_LIBRARIES: tuple[_Library, ...] = get_args(_Library)
_RECORDED = "_is_recorded_by_perdure"


class _Head(msgspec.Struct, omit_defaults=True):
    """The stored form of an HTTP response's status, headers and other metadata.

    Most fields are optional, because responses constructed in tests may lack them.
    """

    library: _Library
    status: int | None
    reason: str | None
    # Names and values are decoded as Latin-1.
    headers: list[tuple[str, str]]
    encoding: str | None
    version: str = ""
    method: str | None = None
    url: str | None = None
    elapsed: timedelta = timedelta()
    # Each cookie's name, value, domain and path.
    cookies: list[tuple[str, str | None, str, str]] = []
    # The serialized redirect responses.
    history: list[bytes] = []


def is_response(kind: Any) -> bool:
    """Returns whether a type is the ``Response`` class of a supported HTTP library."""
    return _find_library(kind) is not None


def is_about_recorded(error: BaseException) -> bool:
    """Returns whether an error's ``response`` attribute is an HTTP response recorded by a step.

    Such errors typically come from ``raise_for_status``.
    """
    response = vars(error).get("response")
    return is_response(type(response)) and hasattr(response, _RECORDED)


def with_responses(codec: Codec, declared: type[Any] | None = None) -> Codec:
    """Returns a codec that supports HTTP responses, and uses ``codec`` for other values.

    If ``declared`` is given, the new codec only accepts responses of that class.
    """

    def record(value: Any) -> tuple[bytes, Any]:
        kind = type(value)
        if declared is not None and kind is not declared:
            raise TypeError(f"expected a Response, but got {kind.__name__}")
        if kind.__name__ != "Response" or not is_response(kind):
            return codec.record(value)
        content = _write(value)
        return content, read_response(content)

    def decode(data: bytes) -> Any:
        found = read_response(data) if data.startswith(HTTP_RESPONSE) else codec.decode(data)
        if declared is not None and type(found) is not declared:
            raise ValueError(f"expected a Response from {_find_library(declared)}")
        return found

    return codec._replace(record=record, decode=decode)


def write_excerpt(response: Any, body_bytes_max: int) -> bytes | None:
    """Serializes a response without cookies, redirects or an unread body. None for other values."""
    if (library := _find_library(type(response))) is None:
        return None
    head, body = _head_of(response, library), vars(response).get("_content") or b""
    head.cookies, head.headers = [], [h for h in head.headers if h[0].lower() != "set-cookie"]
    return b"%s%s\n%s" % (HTTP_RESPONSE, msgspec.json.encode(head), body[:body_bytes_max])


def _find_library(kind: Any) -> _Library | None:
    for name in _LIBRARIES:
        if kind is getattr(sys.modules.get(name), "Response", False):
            return name
    return None


def _write(response: Any) -> bytes:
    library = _find_library(type(response))
    assert library is not None, "redirects have responses of the same library"
    body, head = response.content or b"", _head_of(response, library)
    head.history = [_write(each) for each in response.history]
    return b"%s%s\n%s" % (HTTP_RESPONSE, msgspec.json.encode(head), body)


def read_response(content: bytes) -> Any:
    line, _, body = content.removeprefix(HTTP_RESPONSE).partition(b"\n")
    head = msgspec.json.decode(line, type=_Head)
    make = _make_for_requests if head.library == "requests" else _make_for_httpx
    response = make(import_module(head.library), head, body)
    response.encoding, response.elapsed = head.encoding, head.elapsed
    response.history = [read_response(each) for each in head.history]
    setattr(response, _RECORDED, True)
    return response


def _head_of(response: Any, library: _Library) -> _Head:
    if library != "requests":
        return _head_of_httpx(response, library)
    return _Head(
        "requests",
        response.status_code,
        response.reason,
        [*response.headers.items()],
        response.encoding,
        method=getattr(response.request, "method", None),
        url=response.url,
        elapsed=response.elapsed,
        cookies=[(each.name, each.value, each.domain, each.path) for each in response.cookies],
    )


def _make_for_requests(requests: Any, head: _Head, body: bytes) -> Any:
    response = requests.Response()
    response.status_code, response.reason, response.url = head.status, head.reason, head.url
    response.headers.update(head.headers)
    response.request = requests.PreparedRequest()
    response.request.method, response.request.url = head.method, head.url
    response.request.prepare_headers({})
    for name, value, domain, path in head.cookies:
        response.cookies.set(name, value, domain=domain, path=path)
    response.raw = BytesIO(body)
    response.content  # noqa: B018  # reads the body, as a request does
    return response


def _head_of_httpx(response: Any, library: _Library) -> _Head:
    head = _Head(
        library,
        response.status_code,
        response.reason_phrase,
        [(name.decode("latin-1"), text.decode("latin-1")) for name, text in response.headers.raw],
        response.encoding,
        response.http_version,
    )
    with suppress(RuntimeError):  # a response built by hand has no request
        head.method, head.url = response.request.method, str(response.url)
        head.elapsed = response.elapsed
    return head


def _make_for_httpx(httpx: Any, head: _Head, body: bytes) -> Any:
    texts = {"reason_phrase": head.reason or "", "http_version": head.version}
    response = httpx.Response(
        head.status,
        content=body,
        request=httpx.Request(head.method or "GET", head.url or ""),
        extensions={name: text.encode() for name, text in texts.items()},
    )
    # Set the headers last: they may specify a compression, but the body is already decompressed.
    response.headers = httpx.Headers(
        [(name.encode("latin-1"), text.encode("latin-1")) for name, text in head.headers]
    )
    return response
