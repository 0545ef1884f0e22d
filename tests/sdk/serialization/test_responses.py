"""Responses of HTTP libraries as results of steps."""

import gzip
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import Any

import httpx
import httpx2
import pytest
import requests

from perdure import Service, TerminalError, step
from perdure.sdk.serialization.codecs import Use, codec_for
from perdure.sdk.serialization.signature import result_type

UNTYPED = codec_for(Any, Use.STEP_RESULT)

_TEXT = "Größe\n{}\n"
_LIBRARIES = pytest.mark.parametrize("library", [requests, httpx, httpx2])


class _Pages(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.server.asked.append(self.path)
        body = gzip.compress(_TEXT.encode("latin-1"))
        self.send_response({"/old": 302, "/gone": 410}.get(self.path, 200), "As it is")
        self.send_header("Location", "/new")
        self.send_header("Content-Type", "text/plain; charset=latin-1")
        self.send_header("Content-Encoding", "gzip")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Set-Cookie", "a=1")
        self.send_header("Set-Cookie", "b=2; Path=/")
        self.send_header("X-Author", "Zoë")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *args: Any) -> None:
        pass


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setenv("no_proxy", "*")
    with ThreadingHTTPServer(("127.0.0.1", 0), _Pages) as server:
        server.asked, server.url = [], f"http://127.0.0.1:{server.server_port}"
        Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def _describe(response: Any) -> list[Any]:
    is_requests = isinstance(response, requests.Response)
    return [
        (type(response), response.request.method, response.url, response.status_code),
        response.reason if is_requests else (response.reason_phrase, response.http_version),
        (response.content, response.text, [*response.iter_lines()], [*response.iter_lines()]),
        (response.headers, dict(response.cookies), response.elapsed, response.is_redirect),
        [_describe(each) for each in response.history],
    ]


@_LIBRARIES
def test_response_comes_back_as_it_was_without_the_credentials(library: Any, site: Any) -> None:
    options = {} if library is requests else {"follow_redirects": True}
    sent = library.get(f"{site.url}/old", headers={"authorization": "secret"}, **options)
    assert (sent.text, len(sent.history), len(sent.cookies)) == (_TEXT, 1, 2)
    for codec in UNTYPED, codec_for(result_type(library.get), Use.STEP_RESULT):
        content, returned = codec.record(sent)
        assert _describe(returned) == _describe(codec.decode(content)) == _describe(sent)
        assert b"secret" not in content and "authorization" not in returned.request.headers


@pytest.mark.slow
@_LIBRARIES
def test_function_of_a_library_is_a_step(library: Any, site: Any, durable: Any) -> None:
    pages = Service("Pages")

    @pages.handler
    async def read(url: str) -> str:
        page = await step(library.get)(url)
        page.raise_for_status()
        return page.text

    durable.serve(pages, replay="each")
    assert durable.run(read, f"{site.url}/new").result == _TEXT
    with pytest.raises(TerminalError, match=r"HTTP(Status)?Error: .*410"):
        durable.run(read, f"{site.url}/gone").result  # noqa: B018
    assert site.asked == ["/new", "/gone"]


@pytest.mark.slow
def test_status_is_tried_again_if_the_step_raises_it(site: Any, durable: Any) -> None:
    pages = Service("Pages")

    @step
    async def fetch() -> httpx.Response:
        async with httpx.AsyncClient(base_url=site.url) as client:
            return (await client.get("/new" if site.asked else "/gone")).raise_for_status()

    @pages.handler
    async def read() -> int:
        return (await fetch()).status_code

    durable.serve(pages)
    assert (durable.run(read).result, site.asked) == (200, ["/gone", "/new"])


def test_responses_that_a_test_makes_up_come_back() -> None:
    found = UNTYPED.record(httpx.Response(201, json={"id": 7}))[1].raise_for_status()
    assert (found.status_code, found.json()) == (201, {"id": 7})
    made = requests.Response()
    made.status_code = 204
    found = UNTYPED.record(made)[1]
    assert (found.status_code, found.content) == (204, b"")


def test_declared_response_is_no_other_value() -> None:
    codec = codec_for(result_type(httpx.get), Use.STEP_RESULT)
    for other in "text", requests.Response():
        with pytest.raises(TypeError, match="expected a Response"):
            codec.record(other)
        with pytest.raises(ValueError, match="expected a Response from httpx"):
            codec.decode(UNTYPED.encode(other))


def test_text_that_looks_like_a_response_stays_text() -> None:
    text = UNTYPED.encode(httpx.Response(200)).decode()
    assert UNTYPED.decode(UNTYPED.encode(text)) == text
