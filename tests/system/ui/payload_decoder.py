"""A payload decoder that the web UI can call from the browser."""

from http.server import BaseHTTPRequestHandler


class Decoder(BaseHTTPRequestHandler):
    """Returns the bytes of a request backwards, to pages of any origin."""

    def do_OPTIONS(self) -> None:
        self._answer(b"")

    def do_POST(self) -> None:
        self._answer(self.rfile.read(int(self.headers["content-length"]))[::-1])

    def _answer(self, body: bytes) -> None:
        self.send_response(200)
        self.send_header("access-control-allow-origin", self.headers["origin"])
        self.send_header("access-control-allow-credentials", "true")
        self.send_header("access-control-allow-headers", "content-type")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Prints nothing."""
