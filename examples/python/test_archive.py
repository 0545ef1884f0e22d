"""Tests for archive.py."""

import http.server
import threading

import archive
import pytest

from perdure.testing import Durable


class Streams(http.server.BaseHTTPRequestHandler):
    """A fake for the node's streams."""

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f'["{self.path}"]'.encode())

    def log_message(self, *args: object) -> None:
        """Prints nothing."""


def test_chat_is_read_from_its_offset(
    durable: Durable, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with http.server.HTTPServer(("127.0.0.1", 0), Streams) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setattr(archive, "STREAMS", f"http://127.0.0.1:{server.server_port}")
        notice = {"streams": [{"path": "chat/42", "acked_offset": "0_7"}]}
        run = durable.run(archive.take, notice)
        server.shutdown()
    assert run.result is None
    assert "chat/42: ['/chat/42?offset=0_7']" in capsys.readouterr().out
