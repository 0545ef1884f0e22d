"""A local model provider for the real OpenAI, Anthropic and Gemini clients.

The prompt is the script, and the conversation so far selects its turn. A response therefore doesn't
depend on the order of requests, or on how often a handler is replayed:

    with Provider() as provider:
        client = AsyncOpenAI(base_url=provider.url, api_key="test", max_retries=0)
        await agent.run(script(call("weather", city="Oslo"), failing(429, then="It is sunny.")))
        assert len(provider.requests) == 3

After the last turn, the model echoes the results of its tool calls. Any path can be appended to the
URL, which gives a client its own count of failures and identifies it in ``requests``.
"""

import json
import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise
from typing import NamedTuple

from tests.integrations.differential.provider_formats import Reply, find_format

_MARKER = '{"turns": '


def script(*turns):
    """Returns a prompt that makes the model respond with each turn: a text, or one of the below."""
    return json.dumps({"turns": [_as_turn(each) for each in turns]})


def call(tool, /, **arguments):
    """A tool call. Combine several with ``+`` to make them in parallel."""
    return [[tool, arguments]]


def structured(**fields):
    """An object: JSON text if the request has an output format, or else a call to its last tool."""
    return {"object": fields}


def truncated(turn):
    """The first half of a turn, cut off by the token limit."""
    return _as_turn(turn) | {"truncated": True}


def failing(*statuses, then=None):
    """An HTTP error for each of the first requests, and ``then`` from there on."""
    return _as_turn(then) | {"statuses": statuses}


def altered(turn, **fields):
    """A turn in which ``fields`` replace top-level fields of the response, such as ``usage``."""
    return _as_turn(turn) | {"fields": fields}


class Request(NamedTuple):
    path: str
    body: dict


class Provider(ThreadingHTTPServer):
    """Serves scripted responses until its ``with`` block ends."""

    request_queue_size = 128

    def __init__(self, on_request=lambda _: None):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests = []
        self._on_request = on_request
        self._attempts = Counter()
        self._lock = threading.Lock()

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def respond(self, request):
        """Returns an error status, a response, or the list of events in a streamed response."""
        api = find_format(request.path)
        messages = list(api.read(request.body))
        start, turns = _find_script(messages)
        roles = [role for role, _ in messages[start:]]
        number = sum(now == "model" != before for before, now in pairwise(roles))
        turn = turns[number] if number < len(turns) else {}
        with self._lock:
            self.requests.append(request)
            self._on_request(request.body)
            key = (request.path, json.dumps(turns), start, number)
            statuses = turn.get("statuses", [])[self._attempts[key] :]
            self._attempts[key] += 1
        if statuses:
            return statuses[0]
        results = [text for role, text in messages[start:] if role == "tool"]
        text, calls = turn.get("text", f"Results: {' | '.join(results)}"), turn.get("calls", [])
        if "object" in turn:
            text, tool = json.dumps(turn["object"]), api.find_output_tool(request.body)
            calls = [[tool, turn["object"]]] if tool else []
        reply = Reply.create(f"{start}_{number}", text, calls, turn)
        is_streamed = request.body.get("stream") or ":stream" in request.path
        return (api.stream if is_streamed else api.write)(request.body, reply)


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        match self.server.respond(Request(self.path, body)):
            case int(status):
                error = {"message": f"scripted failure {status}", "code": status}
                self._send(status, "application/json", json.dumps({"error": error}))
            case list(events):
                self._send(200, "text/event-stream", "".join(map(_format_event, events)))
            case response:
                self._send(200, "application/json", json.dumps(response))

    def log_message(self, *_):
        pass

    def _send(self, status, content_type, text):
        self.send_response(status)
        self.send_header("content-type", content_type)
        self.send_header("content-length", str(len(text.encode())))
        self.send_header("retry-after-ms", "1")  # so that a client's own retries don't wait
        self.end_headers()
        self.wfile.write(text.encode())


def _as_turn(turn):
    match turn:
        case str():
            return {"text": turn}
        case list():
            return {"calls": turn}
    return turn or {}


def _find_script(messages):
    """Returns the position of the last user message that contains a script, and its turns."""
    for position, (role, text) in reversed(list(enumerate(messages))):
        if role == "user" and _MARKER in text:
            return position, json.JSONDecoder().raw_decode(text, text.index(_MARKER))[0]["turns"]
    return 0, []


def _format_event(event):
    name = f"event: {event['type']}\n" if "type" in event else ""
    return f"{name}data: {json.dumps(event)}\n\n"
