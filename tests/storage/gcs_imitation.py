"""Imitates the part of Google Cloud Storage's XML API that backups use, on the loopback interface.

No emulator enforces the conditions of that API. This one follows Google's documentation, and has
never been compared with the real service. It doesn't check credentials or limit rates.
"""

import hashlib
import json
import threading
import time
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from email.utils import format_datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit
from urllib.request import Request, urlopen
from uuid import uuid4
from xml.sax.saxutils import escape

from tests.storage.destination import Destination

# The real service lists up to 1,000 objects at a time, but may return fewer.
PAGE_SIZE = 25


@contextmanager
def gcs_imitation() -> Generator[str]:
    """Runs a server without buckets, and yields its URL."""
    with _Server() as server:
        serving = threading.Thread(target=server.serve_forever, args=(0.01,))
        serving.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            serving.join()


def gcs_environment(endpoint_url: str) -> dict[str, str]:
    """Returns the variables that point a client at a server, with a key that needs no token."""
    key = {"client_email": "", "private_key": "", "private_key_id": ""}
    account = {**key, "gcs_base_url": endpoint_url, "disable_oauth": True}
    return {"GOOGLE_SERVICE_ACCOUNT_KEY": json.dumps(account)}


def make_gcs_bucket(endpoint_url: str) -> Destination:
    """Creates a new bucket, and returns a prefix in it."""
    name = f"snapshots-{uuid4().hex}"
    urlopen(Request(f"{endpoint_url}/{name}", b"", method="PUT")).close()
    return Destination(f"gs://{name}/some/prefix", gcs_environment(endpoint_url), endpoint_url)


@dataclass(frozen=True, slots=True)
class _Object:
    content: bytes
    generation: int  # the time of the write, in microseconds
    etag: str  # depends only on the content, so it can't stand in for the generation

    @property
    def modified(self) -> datetime:
        return datetime.fromtimestamp(self.generation / 1e6, UTC)

    @property
    def headers(self) -> dict[str, str]:
        return {
            "ETag": self.etag,
            "Last-Modified": format_datetime(self.modified, usegmt=True),
            "x-goog-generation": str(self.generation),
        }


@dataclass(frozen=True, slots=True)
class _Response:
    status: int
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict[str, str])


class _Server(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.lock = threading.Lock()
        self._buckets: dict[str, dict[str, _Object]] = {}
        self._generation = 0

    def respond(self, method: str, target: str, expected: str | None, body: bytes) -> _Response:
        """Applies a request. ``expected`` is the generation that the object must have, if any."""
        url = urlsplit(target)
        name, _, key = unquote(url.path).removeprefix("/").partition("/")
        if method == "PUT" and not key:
            self._buckets[name] = {}
            return _Response(200)
        if (bucket := self._buckets.get(name)) is None:
            return _error(404, "NoSuchBucket")
        if not key:
            return _list(bucket, dict(parse_qsl(url.query)))
        found = bucket.get(key)
        if expected is not None and not expected.isdecimal():
            return _error(400, "InvalidArgument")
        if expected is not None and int(expected) != (found.generation if found else 0):
            return _error(412, "PreconditionFailed")
        if method == "PUT":
            self._generation = max(self._generation + 1, time.time_ns() // 1000)
            bucket[key] = _Object(body, self._generation, f'"{hashlib.md5(body).hexdigest()}"')
            return _Response(200, headers=bucket[key].headers)
        if found is None:
            return _error(404, "NoSuchKey")
        if method == "DELETE":
            del bucket[key]
            return _Response(204)
        return _Response(200, found.content, found.headers)


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: _Server

    def handle(self) -> None:
        try:
            super().handle()
        except ConnectionError:
            return  # Tests kill their clients.

    def answer(self) -> None:
        length = int(self.headers.get("Content-Length", "0"))
        body = self.rfile.read(length)
        if len(body) < length:
            raise ConnectionAbortedError("an incomplete upload creates no object")
        expected = self.headers["x-goog-if-generation-match"]
        with self.server.lock:
            response = self.server.respond(self.command, self.path, expected, body)
        self.send_response(response.status)
        for name, value in {**response.headers, "Content-Length": len(response.body)}.items():
            self.send_header(name, str(value))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(response.body)

    do_DELETE = do_GET = do_HEAD = do_PUT = answer

    def log_message(self, format: str, *args: object) -> None:
        """Suppresses the log of the server."""


def _list(bucket: Mapping[str, _Object], query: Mapping[str, str]) -> _Response:
    if query.get("list-type") != "2" or "delimiter" in query:
        return _error(501, "NotImplemented")
    prefix = query.get("prefix", "")
    after = bytes.fromhex(query.get("continuation-token", "")).decode()
    after = after or query.get("start-after", "")
    keys = sorted(key for key in bucket if key.startswith(prefix) and key > after)
    page = keys[: min(int(query.get("max-keys", PAGE_SIZE)), PAGE_SIZE)]
    parts = [
        f"<Contents><Key>{escape(key)}</Key><Generation>{bucket[key].generation}</Generation>"
        f"<LastModified>{bucket[key].modified:%Y-%m-%dT%H:%M:%S.%fZ}</LastModified>"
        f"<ETag>{bucket[key].etag}</ETag><Size>{len(bucket[key].content)}</Size></Contents>"
        for key in page
    ]
    parts.append(f"<IsTruncated>{str(page != keys).lower()}</IsTruncated>")
    if page != keys:
        parts.append(f"<NextContinuationToken>{page[-1].encode().hex()}</NextContinuationToken>")
    return _xml(200, f"<ListBucketResult>{''.join(parts)}</ListBucketResult>")


def _error(status: int, code: str) -> _Response:
    return _xml(status, f"<Error><Code>{code}</Code></Error>")


def _xml(status: int, element: str) -> _Response:
    document = f"<?xml version='1.0' encoding='UTF-8'?>{element}"
    return _Response(status, document.encode(), {"Content-Type": "application/xml"})
