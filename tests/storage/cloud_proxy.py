"""A proxy that makes a local object store as slow and unreliable as a cloud's on a bad day."""

import random
import threading
from collections import Counter
from collections.abc import Generator
from contextlib import closing, contextmanager, suppress
from enum import Enum, auto
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

_DELAY_MEDIAN_SECONDS = 0.03
_DELAY_MAX_SECONDS = 1.0
_SLOW_DOWN = b"<?xml version='1.0' encoding='UTF-8'?><Error><Code>SlowDown</Code></Error>"
_CONDITIONS = ("If-Match", "If-None-Match", "x-goog-if-generation-match")


class Fate(Enum):
    """What happens to a request."""

    ANSWERED = auto()
    SLOW_DOWN = auto()  # rejected with 503
    TOO_MANY_REQUESTS = auto()  # rejected with 429
    ANSWER_LOST = auto()  # applied, but the connection is cut before the response


# Fates are dealt from shuffled decks, so a test doesn't depend on luck to meet each of them.
_DECK = Counter(
    {Fate.ANSWERED: 21, Fate.SLOW_DOWN: 1, Fate.TOO_MANY_REQUESTS: 1, Fate.ANSWER_LOST: 2}
)


class CloudProxy(ThreadingHTTPServer):
    """Delays every request, and fails some. The seed decides the sequence of delays and faults."""

    request_queue_size = 128

    def __init__(self, store_url: str, seed: int) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.store_address = urlsplit(store_url).netloc
        self.stopped = threading.Event()
        self._conditional_writes = Counter[Fate]()
        self._decks: dict[bool, list[Fate]] = {False: [], True: []}
        self._random = random.Random(seed)
        self._lock = threading.Lock()

    def count_conditional_writes(self, fate: Fate) -> int:
        """Returns how many conditional writes have had this fate."""
        return self._conditional_writes[fate]

    def draw(self, is_conditional_write: bool) -> tuple[float, Fate]:
        """Returns the next request's delay in seconds, and its fate."""
        with self._lock:
            delay = _DELAY_MEDIAN_SECONDS * self._random.lognormvariate(0, 1)
            deck = self._decks[is_conditional_write]
            if not deck:
                deck.extend(_DECK.elements())
                self._random.shuffle(deck)
            fate = deck.pop()
            self._conditional_writes[fate] += is_conditional_write
        return min(delay, _DELAY_MAX_SECONDS), fate


@contextmanager
def cloud_proxy(store_url: str, seed: int) -> Generator[CloudProxy]:
    """Runs a proxy on the loopback interface, in front of the server at ``store_url``."""
    with CloudProxy(store_url, seed) as proxy:
        serving = threading.Thread(target=proxy.serve_forever, args=(0.01,))
        serving.start()
        try:
            yield proxy
        finally:
            proxy.stopped.set()
            proxy.shutdown()
            serving.join()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: CloudProxy

    def handle(self) -> None:
        with suppress(ConnectionError, HTTPException):  # Tests kill their clients and stores.
            super().handle()

    def answer(self) -> None:
        length = int(self.headers.get("Content-Length", "0"))
        body = self.rfile.read(length)
        if len(body) < length:
            raise ConnectionAbortedError("the upload is incomplete")
        is_conditional = any(name in self.headers for name in _CONDITIONS)
        delay, fate = self.server.draw(self.command == "PUT" and is_conditional)
        if self.server.stopped.wait(delay):
            raise ConnectionAbortedError("the proxy stopped during the delay")
        match fate:
            case Fate.ANSWERED:
                self._send(*self._forward(body))
            case Fate.SLOW_DOWN:
                self._send(503, {}, _SLOW_DOWN)
            case Fate.TOO_MANY_REQUESTS:
                self._send(429, {}, b"")
            case Fate.ANSWER_LOST:
                self._forward(body)
                self.close_connection = True

    do_DELETE = do_GET = do_POST = do_PUT = answer

    def _forward(self, body: bytes) -> tuple[int, dict[str, str], bytes]:
        # The Host header is passed on unchanged, because signatures cover it.
        headers = {name: value for name, value in self.headers.items() if name.lower() != "expect"}
        with closing(HTTPConnection(self.server.store_address)) as store:
            store.request(self.command, self.path, body or None, headers)
            response = store.getresponse()
            return response.status, dict(response.getheaders()), response.read()

    def _send(self, status: int, headers: dict[str, str], body: bytes) -> None:
        self.send_response_only(status)
        for name, value in headers.items():
            if name.lower() not in ("connection", "content-length", "transfer-encoding"):
                self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Suppresses the log of the server."""
