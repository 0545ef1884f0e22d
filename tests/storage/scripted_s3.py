"""A small S3 server that a test can give the quirks and failures of other stores."""

import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import NamedTuple
from urllib.parse import parse_qs, urlsplit

import pytest
from tests.storage.s3_bucket import CREDENTIALS

from perdure.storage import s3_store
from perdure.storage.s3_store import S3Options, S3Store


class Request(NamedTuple):
    method: str
    key: str
    prefix: str | None  # set for listings only
    if_match: str | None
    access_key: str


def bare_only(sent: str, etag: str) -> bool:
    return sent == etag.strip('"')


def quoted_only(sent: str, etag: str) -> bool:
    return sent == etag


def either_form(sent: str, etag: str) -> bool:
    return sent.strip('"') == etag.strip('"')


def etag_of(content: bytes) -> str:
    return f'"{sha256(content).hexdigest()[:32]}"'


class ScriptedS3(HTTPServer):
    """Serves one bucket, one request at a time. Listings are always empty.

    ``before`` and ``after_write`` may return an error status to respond with. Paths outside the
    bucket serve ``pages``, which lets the server stand in for a provider of credentials.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.objects: dict[str, bytes] = {}
        self.requests: list[Request] = []
        self.pages: dict[str, tuple[int, str]] = {}
        self.matches: Callable[[str, str], bool] = either_form
        self.before: Callable[[Request], int | None] = lambda _: None
        self.after_write: Callable[[Request], int | None] = lambda _: None

    def open(self) -> S3Store:
        return S3Store(S3Options(bucket="bucket", endpoint_url=self.url, is_path_style=True))

    def respond(self, request: Request, body: bytes, is_create: bool) -> tuple[int, bytes]:
        self.requests.append(request)
        if status := self.before(request):
            return status, b""
        stored = self.objects.get(request.key)
        if request.prefix is not None:
            return 200, b"<ListBucketResult></ListBucketResult>"
        if request.method == "GET":
            return (404, b"") if stored is None else (200, stored)
        if request.method == "DELETE":
            self.objects.pop(request.key, None)
            return 204, b""
        if is_create and stored is not None:
            return 412, b""
        if request.if_match and (
            stored is None or not self.matches(request.if_match, etag_of(stored))
        ):
            return 412, b""
        self.objects[request.key] = body
        return self.after_write(request) or 200, b""


@contextmanager
def scripted_s3(monkeypatch: pytest.MonkeyPatch) -> Generator[ScriptedS3]:
    """Runs a server, and sets the variables that its clients need."""
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    # On a busy machine, an early timeout would repeat a request that a test counts.
    monkeypatch.setattr(s3_store, "OBJECT_EARLY_TIMEOUTS_MS", (60_000, 60_000))
    with ScriptedS3() as server:
        serving = threading.Thread(target=server.serve_forever, args=(0.01,))
        serving.start()
        try:
            yield server
        finally:
            server.shutdown()
            serving.join()


class _Handler(BaseHTTPRequestHandler):
    server: ScriptedS3

    def serve(self) -> None:
        if self.headers["Expect"]:
            self.send_response_only(100)
            self.end_headers()
        body = self.rfile.read(int(self.headers.get("Content-Length", "0")))
        url = urlsplit(self.path)
        key = url.path.removeprefix("/bucket").removeprefix("/")
        if url.path.startswith("/bucket"):
            request = Request(
                self.command,
                key,
                parse_qs(url.query, keep_blank_values=True).get("prefix", [None])[0],
                self.headers["If-Match"],
                self.headers["Authorization"].partition("Credential=")[2].partition("/")[0],
            )
            status, content = self.server.respond(request, body, "If-None-Match" in self.headers)
        else:
            status, text = self.server.pages[url.path]
            content = text.encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(content)))
        self.send_header("ETag", etag_of(self.server.objects.get(key, b"")))
        self.end_headers()
        self.wfile.write(content)

    do_DELETE = do_GET = do_POST = do_PUT = serve

    def log_message(self, format: str, *args: object) -> None:
        """Suppresses the server's log."""
