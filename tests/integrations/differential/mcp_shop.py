"""An MCP server on HTTP that keeps a basket for each session at ``/stateful``."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from uuid import uuid4

from tests.support.mcp_basket import respond


class Baskets(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        baskets, session = self.server.baskets, self.headers["mcp-session-id"]
        if request["method"] == "initialize" and self.path == "/stateful":
            baskets[session := str(uuid4())] = []
        if session and session not in baskets:
            self.send_error(404)
            return
        if request["method"] == "tools/call":
            self.server.on_call(request["params"]["arguments"]["item"])
        self.send_response(200 if "id" in request else 202)
        self.send_header("content-type", "application/json")
        if session:
            self.send_header("mcp-session-id", session)
        self.end_headers()
        if "id" in request:
            response = respond(request["method"], request.get("params"), baskets.get(session, []))
            self.wfile.write(
                json.dumps({"jsonrpc": "2.0", "id": request["id"]} | response).encode()
            )

    def log_message(self, *_):
        pass


def serve_shop():
    with ThreadingHTTPServer(("127.0.0.1", 0), Baskets) as server:
        server.baskets, server.on_call = {}, lambda _: None
        server.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()
