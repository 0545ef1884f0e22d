"""The chat of the examples: its server, its web application, and a model on loopback."""

import json
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from tests.support.child_process import ChildProcess
from tests.support.polling import wait_for
from tests.support.ports import free_port
from tests.support.server_process import ServerProcess
from tests.support.tcp_proxy import TcpProxy

EXAMPLE = Path(__file__).resolve().parents[3] / "examples/python/chat_agent"
_DEADLINE_S = 60


class Model:
    """Stands for a provider with the interface of OpenAI. It says as many words as it may.

    Each request gets the same words, unless a customer wants a refund. ``requests`` counts them.
    """

    def __init__(self, words: list[str]) -> None:
        self.requests = 0
        self._words = words
        self._allowed = 0
        self._change = threading.Condition()
        model = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                request = json.loads(self.rfile.read(int(self.headers["content-length"])))
                model.requests += 1
                self.send_response(200)
                self.send_header("content-type", "text/event-stream")
                self.end_headers()
                is_refund = "refund" in str(request["messages"][-1]["content"])
                for event in _REFUND if is_refund else model.answer():
                    try:
                        self.wfile.write(b"data: %b\n\n" % event)
                    except OSError:  # the caller was killed
                        return

            def log_message(self, *_: object) -> None: ...

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._server.daemon_threads = True
        self.url = f"http://127.0.0.1:{self._server.server_port}/v1"
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def begin(self) -> None:
        """Forgets earlier requests, and says nothing to the next ones."""
        self.requests = self._allowed = 0

    def allow(self, count: int) -> None:
        """Lets each request have so many words."""
        with self._change:
            self._allowed = count
            self._change.notify_all()

    def answer(self) -> Iterator[bytes]:
        for number, word in enumerate(self._words):
            with self._change:
                self._change.wait_for(lambda number=number: number < self._allowed)
            yield _event({"role": "assistant", "content": f"{word} "}, None)
        yield _event({}, "stop")
        yield b"[DONE]"

    def close(self) -> None:
        self.allow(len(self._words))
        self._server.shutdown()
        self._server.server_close()


def _event(delta: dict[str, Any], reason: str | None) -> bytes:
    choice = {"index": 0, "delta": delta, "finish_reason": reason}
    head = {"id": "answer", "object": "chat.completion.chunk", "created": 1, "model": "mock"}
    return json.dumps({**head, "choices": [choice]}).encode()


_CALL = {"name": "refund", "arguments": '{"order": "order-7", "cents": 990}'}
_REFUND = (
    _event({"tool_calls": [{"index": 0, "id": "1", "type": "function", "function": _CALL}]}, None),
    _event({}, "tool_calls"),
    b"[DONE]",
)


class RunningChat:
    """``server`` and ``web`` are its processes. ``url``: of the page.

    The page reads answers through ``network``.
    """

    def __init__(self, folder: Path, model: Model) -> None:
        port = free_port()
        self.url = f"http://localhost:{port}"
        self.server = ServerProcess(folder, verb="up")
        self.network = TcpProxy(self.server.ingress_port)
        settings = {
            "STREAMS_URL": f"http://127.0.0.1:{self.network.port}",
            "PERDURE_INGRESS_URL": self.server.ingress_url,
            "MODEL": "openai-chat:mock",
            "OPENAI_BASE_URL": model.url,
            "OPENAI_API_KEY": "none",
        }
        uvicorn = [sys.executable, "-m", "uvicorn", "chat_web:app", f"--port={port}"]
        self.web = ChildProcess(uvicorn, settings, folder / "web.log", EXAMPLE)

    def start(self) -> None:
        self.server.start()
        self.web.start()
        wait_for(self._is_ready, details=lambda: self.server.log_tail() + self.web.log_tail())

    def stop(self) -> None:
        self.web.kill()
        self.server.close()
        self.network.close()

    def _is_ready(self) -> bool:
        try:
            with urllib.request.urlopen(f"{self.url}/api/chat/none", timeout=_DEADLINE_S):
                return True
        except (urllib.error.URLError, ConnectionError):
            return False
