"""An endpoint that provides any number of distinct deployments, which are never called."""

import json
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# Only the registry stores this name, so it identifies the writes of metadata.
HANDLER_NAME = "registeredHandler"


def start_discovery() -> ThreadingHTTPServer:
    """Starts a server that describes a service named NAME at the path /NAME."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), _Discovery)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server


class _Discovery(BaseHTTPRequestHandler):
    def handle(self) -> None:
        with suppress(ConnectionError):  # The node has lost power.
            super().handle()

    def do_GET(self) -> None:
        name = self.path.split("/")[1]
        manifest = {
            "protocolMode": "REQUEST_RESPONSE",
            "minProtocolVersion": 5,
            "maxProtocolVersion": 5,
            "services": [{"name": name, "ty": "SERVICE", "handlers": [{"name": HANDLER_NAME}]}],
        }
        body = json.dumps(manifest).encode()
        self.send_response(200)
        self.send_header("content-type", "application/vnd.restate.endpointmanifest.v2+json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass
