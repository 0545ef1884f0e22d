"""The incident in docs/troubleshooting.md: a provider hangs, and the operator deploys a fix."""

import os
import re
import signal
import socket
import urllib.request

import pytest
from tests.cli.terminal import Terminal
from tests.sdk.connected_processes import Server, ledger
from tests.support.polling import wait_for

pytestmark = pytest.mark.long

_PROGRAM = """
import socket
from pathlib import Path
from perdure import Service, step

mail, orders = Service("Mail", concurrency=2), Service("Orders")

def record(line: str) -> None:
    with Path(__file__).with_name("ledger").open("a") as ledger:
        ledger.write(line + "\\n")

@step
def render(to: str) -> None:
    record("rendered " + to)

@step
def post(to: str) -> None:
    {request}
    record("sent " + to)

@step
def total(cents: int) -> int:
    return 2 * cents

@mail.handler
async def deliver(to: str) -> str:
    await render(to)
    await post(to)
    return to

@orders.handler
async def place(cents: int) -> int:
    return await total(cents)
"""


@pytest.fixture
def node(tmp_path):
    """``perdure up`` with a mail provider that accepts connections, but never responds."""
    with socket.create_server(("127.0.0.1", 0)) as provider:
        request = f"socket.create_connection({provider.getsockname()}).recv(1)"
        (tmp_path / "shop.py").write_text(_PROGRAM.format(request=request))
        options = (str(tmp_path / "shop.py"), "--processes", "1", "--concurrency", "4")
        server = Server(
            tmp_path / "data",
            *options,
            command="up",
            module="tests.system.process.impatient_server",
        )
        server.start()
        try:
            yield server
        finally:
            server.kill()


def test_operator_pauses_deploys_and_resumes(node, tmp_path, capsys, monkeypatch):
    terminal = Terminal(capsys, monkeypatch)
    monkeypatch.chdir(tmp_path)  # or `reload` would find the workers of other tests

    def run(command):
        result = terminal.type(*command.split(), "--admin-url", node.admin_url)
        assert result.code == 0, result
        return result.out

    def send(*names):
        return {to: node.call("Mail/deliver/send", to)["invocationId"] for to in names}

    def get(path):
        with urllib.request.urlopen(node.node_url + path, timeout=60) as response:
            return response.read().decode()

    (old_worker,) = wait_for(lambda: node.admin("GET", "perdure/workers")["workers"])
    mails = send("ada", "bob", "cy", "di", "ed")
    status = wait_for(lambda: run("cluster status"), lambda text: "stalled" in text)
    cause = re.search(r"(inv_\w+) of Mail/deliver has made no progress in step 'post'", status)
    assert cause[1] in mails.values()
    assert cause[0] in terminal.type("doctor", "--admin-url", node.admin_url).out
    assert re.search(r'perdure_stalled_queues{.*kind="slots".*} 1', get("metrics"))
    (log,) = tmp_path.glob("server-*.log")
    wait_for(log.read_text, lambda text: re.search("queue.stalled.*Mail/deliver", text))
    get("ready")  # raises unless the node is ready
    assert node.call("Orders/place", 21) == 42

    run("services pause Mail")
    mails |= send("flo")
    status = wait_for(lambda: run("cluster status"), lambda text: "stalled" not in text)
    assert "Mail is paused" in status

    (tmp_path / "shop.py").write_text(_PROGRAM.format(request="pass"))
    run("reload")
    assert str(old_worker["pid"]) in run("workers list")
    os.kill(old_worker["pid"], signal.SIGKILL)
    for id in mails.values():
        wait_for(
            lambda id=id: node.admin("GET", f"perdure/invocations/{id}")["reason"],
            lambda reason: reason["code"] == "service_paused",
        )
    assert node.call("Orders/place", 4) == 8
    assert not [line for line in ledger(tmp_path) if line.startswith("sent")]

    run("services resume Mail")
    assert [node.attach(id) for id in mails.values()] == [*mails]
    expected = [f"{verb} {to}" for verb in ("rendered", "sent") for to in mails]
    assert sorted(ledger(tmp_path)) == expected
    wait_for(lambda: run("cluster status"), lambda text: "Mail" not in text)
