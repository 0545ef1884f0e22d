"""The admin client with servers that fail, or that aren't nodes."""

import select
import socket
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from tests.cli.terminal import Terminal

from perdure.cli import exit_codes
from perdure.cli.admin_client import AdminClient
from perdure.cli.errors import AdminApiError
from perdure.core.errors import NodeUnreachable, UnexpectedAnswer
from perdure.core.limits import ROUTE_TIMEOUT_MS
from perdure.core.releases import PREVIOUS_RELEASE


@dataclass(slots=True)
class Script:
    """Response of the server, and the requests that it has received."""

    status: int = 200
    body: bytes = b"{}"
    requests: list[tuple[str, dict[str, str], bytes]] = field(
        default_factory=list[tuple[str, dict[str, str], bytes]]
    )


@pytest.fixture
def script() -> Script:
    return Script()


@pytest.fixture
def url(script: Script) -> Iterator[str]:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        timeout = 10.0  # a failed test may leave its connection open

        def answer(self) -> None:
            body = self.rfile.read(int(self.headers.get("content-length", "0")))
            headers = {name.lower(): value for name, value in self.headers.items()}
            if not self.path.endswith("/version"):  # Every command asks for it first.
                script.requests.append((f"{self.command} {self.path}", headers, body))
            self.send_response(script.status)
            self.send_header("content-length", str(len(script.body)))
            self.end_headers()
            self.wfile.write(script.body)

        do_GET = do_POST = do_PATCH = answer

        def log_message(self, format: str, *args: object) -> None:
            pass

    server = HTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    yield f"http://127.0.0.1:{server.server_address[1]}"
    server.shutdown()
    thread.join()
    server.server_close()


def test_requests_have_path_prefix_and_json_headers(script: Script, url: str) -> None:
    client = AdminClient(f"{url}/prefix/", token="secret")
    client.request("POST", "/deployments", {"uri": "http://x"}, {"a": "b c"})
    client.get("/services")
    client.close()
    (first, headers, body), (second, _, _) = script.requests
    assert (first, second) == ("POST /prefix/deployments?a=b+c", "GET /prefix/services")
    assert headers["accept"] == headers["content-type"] == "application/json"
    assert headers["authorization"] == "Bearer secret"
    assert headers["user-agent"] == f"perdure/{headers['x-perdure-release']}"
    assert body == b'{"uri": "http://x"}'


@pytest.mark.parametrize(
    ("body", "code", "message"),
    [
        (b'{"message": "[META0003] can\'t", "restate_code": "META0003"}', "META0003", "can't"),
        (b'{"message": "[REQ0002] gone", "restate_code": null}', "REQ0002", "gone"),
        (b'{"message": "plainly no", "restate_code": null}', None, "plainly no"),
        (b'{"message": "no", "code": "X1"}', "X1", "no"),
        (b"proxy says no", None, "proxy says no"),
        (b"", None, "Service Unavailable"),
        (b"[1]", None, "[1]"),
    ],
)
def test_error_response_formats(
    script: Script, url: str, body: bytes, code: str | None, message: str
) -> None:
    script.status, script.body = 503, body
    client = AdminClient(url)
    with pytest.raises(AdminApiError) as caught:
        client.get("/services")
    client.close()
    refused = caught.value
    assert (refused.status, refused.code, refused.message) == (503, code, message)
    assert refused.request == f"GET {url}/services"


def test_response_without_json_is_unexpected(script: Script, url: str, terminal: Terminal) -> None:
    script.body = b"<html>hello</html>"
    client = AdminClient(url)
    with pytest.raises(UnexpectedAnswer, match="without JSON"):
        client.get("/services")
    client.close()
    done = terminal.type("services", "list", "--admin-url", url)
    assert done.code == exit_codes.UNREACHABLE
    assert f"[CLI0002] GET {url}/services" in done.err
    assert "next:  " in done.err


@pytest.mark.parametrize(("status", "words"), [(302, "returned 302"), (200, "without JSON")])
def test_empty_response_is_unexpected(
    script: Script, url: str, terminal: Terminal, status: int, words: str
) -> None:
    script.status, script.body = status, b""
    done = terminal.type("services", "list", "--admin-url", url)
    assert (done.code, done.out) == (exit_codes.UNREACHABLE, "")
    assert words in done.err


def test_redirect_is_not_success(script: Script, url: str, terminal: Terminal) -> None:
    script.status, script.body = 307, b""
    done = terminal.type("invocations", "kill", "inv_1", "--yes", "--admin-url", url)
    assert done.code == exit_codes.UNREACHABLE


def test_too_large_response_is_rejected(
    script: Script, url: str, terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("perdure.cli.admin_client._RESPONSE_BYTES_MAX", 10)
    script.body = b'{"rows": [1, 2, 3]}'
    done = terminal.type("sql", "select 1", "--admin-url", url)
    assert done.code == exit_codes.FAILED
    assert "request less data" in done.err


def test_ingress_is_recognized(script: Script, url: str, terminal: Terminal) -> None:
    script.status = 400
    script.body = b'{"code": 400, "message": "bad path", "source": "ingress"}'
    done = terminal.type("services", "list", "--admin-url", url)
    assert done.code == exit_codes.UNREACHABLE
    assert "is a node's ingress" in done.err and "port 9070" in done.err


def test_error_text_has_no_control_characters(script: Script, url: str, terminal: Terminal) -> None:
    script.status, script.body = 500, b'{"message": "\\u001b[2J\\u0007evil"}'
    done = terminal.type("services", "list", "--admin-url", url)
    assert "\x1b[2J" not in done.err
    assert "\\x1b[2J\\x07evil" in done.err
    script.status = 200
    script.body = b'{"services": [{"name": "\\u001b[2J[bold]x", "handlers": 5}]}'
    done = terminal.type("services", "list", "--admin-url", url)
    assert done.table[1] == ["\\x1b[2J[bold]x"]


def test_token_from_environment(
    script: Script, url: str, terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PERDURE_AUTH_TOKEN", "abc")
    assert terminal.type("services", "list", "--admin-url", url).code == 0
    assert script.requests[0][1]["authorization"] == "Bearer abc"


def test_token_is_stripped_and_checked(
    script: Script, url: str, terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PERDURE_AUTH_TOKEN", "abc\n")
    assert terminal.type("services", "list", "--admin-url", url).code == 0
    assert script.requests[0][1]["authorization"] == "Bearer abc"
    for secret in ("ab\ncd", "€uro"):
        monkeypatch.setenv("PERDURE_AUTH_TOKEN", secret)
        done = terminal.type("services", "list", "--admin-url", url)
        assert done.code == exit_codes.USAGE
        assert "PERDURE_AUTH_TOKEN" in done.err
        assert secret not in done.err


@pytest.mark.parametrize("verb", [("list",), ("kill", "--yes")])
def test_empty_option_is_a_filter(
    script: Script, url: str, terminal: Terminal, verb: tuple[str, ...]
) -> None:
    """An unset variable in a script must not select all invocations."""
    for option in ("--service", "--handler", "--key"):
        script.requests.clear()
        words = (*verb, option, "", "--status", "running", "--admin-url", url)
        assert terminal.type("invocations", *words).code == 0
        ((asked, _, _),) = script.requests
        assert f"{option.removeprefix('--')}=&" in asked


def test_label_filter_is_escaped(script: Script, url: str, terminal: Terminal) -> None:
    words = ("--label", "show=a,b", "--label", "part=1", "--admin-url", url)
    assert terminal.type("invocations", "list", *words).code == 0
    ((asked, _, _),) = script.requests
    assert "label=show%3Da%252Cb%2Cpart%3D1" in asked
    assert terminal.type("invocations", "kill", "--label", "", "--admin-url", url).code == 2


def test_node_before_the_previous_release_gets_no_request(
    script: Script, url: str, terminal: Terminal
) -> None:
    """It could ignore the filter, and kill all invocations."""
    script.body = b'{"server": "perdure", "server_version": "0.12.9"}'
    done = terminal.type("invocations", "kill", "--yes", "--label", "a=b", "--admin-url", url)
    assert done.code and "0.12.9" in done.err and PREVIOUS_RELEASE in done.err
    assert script.requests == []


def test_slow_reads_have_longer_timeout(
    terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node waits for a partition's new leader before it responds."""
    patience_ms: dict[str, float] = {}

    def exchange(_: AdminClient, method: str, path: str, body: object, s: float) -> object:
        patience_ms[path.partition("?")[0]] = 1000 * s
        return 200, b"{}"

    monkeypatch.setattr(AdminClient, "_exchange", exchange)
    for words in (
        ("deployments", "describe", "dp_1"),
        ("invocations", "list"),
        ("invocations", "describe", "inv_1"),
        ("state", "get", "Till", "x"),
    ):
        assert terminal.type(*words).code == 0
    assert patience_ms.pop("/v3/deployments/dp_1") < ROUTE_TIMEOUT_MS
    del patience_ms["/version"]
    assert len(patience_ms) == 6
    assert min(patience_ms.values()) > 2 * ROUTE_TIMEOUT_MS


def test_closed_connection_is_opened_again() -> None:
    """A proxy closes the connection while the user answers a question."""
    answer = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}"
    with socket.create_server(("127.0.0.1", 0)) as server:
        client = AdminClient(f"http://127.0.0.1:{server.getsockname()[1]}")

        def serve() -> None:
            for _ in range(2):
                accepted, _ = server.accept()
                with accepted:
                    accepted.recv(65536)
                    accepted.sendall(answer)

        thread = threading.Thread(target=serve)
        thread.start()
        assert client.get("/version") == {}
        connection = client._connection
        assert connection is not None
        select.select([connection.sock], [], [], 10)  # the connection is closed
        assert client.get("/version") == {}
        client.close()
        thread.join()


def test_refused_connection_is_unreachable(free_port: int) -> None:
    client = AdminClient(f"http://127.0.0.1:{free_port}")
    with pytest.raises(NodeUnreachable, match="connection refused"):
        client.get("/services")


def test_hanging_node_is_unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("perdure.cli.admin_client._READ_TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as hung:  # accepts connections, but never responds
        client = AdminClient(f"http://127.0.0.1:{hung.getsockname()[1]}", None)
        with pytest.raises(NodeUnreachable, match="didn't respond within"):
            client.get("/perdure/cluster")
