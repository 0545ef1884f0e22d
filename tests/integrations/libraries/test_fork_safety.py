"""Real libraries' connections and threads are never copied into a fork."""

import asyncio
import sys
import textwrap
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib import import_module
from threading import Thread

import pytest
from tests.sdk.connected_processes import connected, server

from perdure import Service

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("in_real_processes")]


class Echo(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        body = f"{self.path[1:]} {self.client_address[1]}".encode()
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def echo_address():
    with ThreadingHTTPServer(("127.0.0.1", 0), Echo) as echo:
        Thread(target=echo.serve_forever, daemon=True).start()
        yield f"127.0.0.1:{echo.server_port}"
        echo.shutdown()


def test_attempts_do_not_share_pools(durable, echo_address, tmp_path, monkeypatch, caplog):
    source = f"""
        import requests, sqlalchemy
        from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter
        from perdure import Retry, step

        processor = BatchSpanProcessor(ConsoleSpanExporter())
        engine = sqlalchemy.create_engine("sqlite:///{tmp_path}/shop.db")
        sqlalchemy.MetaData().create_all(engine)
        session = requests.Session()
        session.trust_env = False
        session.get("http://{echo_address}/settings")

        @step(process="fork", retry=Retry(tries=1))
        def fetch(customer: str) -> list[str]:
            return session.get("http://{echo_address}/" + customer, timeout=60).text.split()
    """
    (tmp_path / "pooling_program.py").write_text(textwrap.dedent(source))
    monkeypatch.syspath_prepend(tmp_path)
    program = import_module("pooling_program")
    program.session.close()
    program.engine.dispose()
    program.processor.shutdown()

    @Service("Statements", elsewhere=True).handler
    async def fetch_both() -> list[list[str]]:
        return await asyncio.gather(program.fetch("ada"), program.fetch("bob"))

    customers, ports = zip(*durable.run(fetch_both).result, strict=True)
    assert customers == ("ada", "bob") and ports[0] != ports[1]
    if sys.platform == "linux":  # other systems never fork
        [warning] = [each for each in caplog.messages if "like process=True" in each]
        assert echo_address in warning and "shop.db" in warning and "thread Otel" in warning


def test_inspection_does_not_fork_a_worker_that_uses_numpy(tmp_path, monkeypatch):
    source = """
        import os, numpy
        from perdure import Service, step

        assert not os.path.exists("broken"), "a secret"
        SIZE = int(os.environ.pop("MATRIX_SIZE"))
        os.chdir("data")
        shop, forks = Service("Shop"), []
        os.register_at_fork(before=lambda: forks.append(1))

        @step
        def multiply(size: int) -> list[int]:
            matrix = numpy.ones((size, size))
            return [int((matrix @ matrix)[0, 0]), len(forks)]

        @shop.handler
        async def score() -> list[int]:
            return await multiply(SIZE)
    """
    (tmp_path / "shop.py").write_text(textwrap.dedent(source))
    with server(tmp_path / "data") as node:
        monkeypatch.setenv("PERDURE_INSPECTION", "open")
        monkeypatch.setenv("MATRIX_SIZE", "200")
        with connected(tmp_path / "shop.py", node.ingress_url):
            id = node.call("Shop/score/send", key="first")["invocationId"]
            node.attach(id)
            path = f"perdure/invocations/{id}/inspect"
            report = node.admin("POST", path)["report"]
            assert report["commands"][0]["arguments"][0]["value"] == "200"
            (tmp_path / "broken").touch()
            message = node.admin("POST", path)["unavailable"]["message"]
            assert "AssertionError at shop.py:5" in message and "secret" not in message
            assert node.call("Shop/score") == [200, 0]
