"""``perdure run --connect``: processes with handlers connect to a server, and need no port."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.admin.api.running_node import RunningNode
from tests.sdk.connected_processes import connected, ledger, server, write_program
from tests.support.polling import wait_for

from perdure.node.workers import connections

pytestmark = pytest.mark.slow


@pytest.mark.long
def test_handlers_are_called_over_connections_that_they_opened(tmp_path: Path) -> None:
    with server(tmp_path / "data") as node, connected(write_program(tmp_path), node.ingress_url):
        with ThreadPoolExecutor(20) as threads:
            cards = [str(number) for number in range(200)]
            found = threads.map(lambda card: node.call("Shop/buy", {"card": card}), cards)
            assert set(found) == {"v1 2"}
        (deployment,) = node.admin("GET", "deployments")["deployments"]
        assert deployment["uri"].endswith(".shop.connected.invalid/")
    assert len(ledger(tmp_path)) == 400


@pytest.mark.long
def test_kill_of_either_side_loses_and_repeats_nothing(tmp_path: Path) -> None:
    program = write_program(tmp_path)
    with server(tmp_path / "data") as node, ThreadPoolExecutor(1) as thread:
        with connected(program, node.ingress_url) as process:
            body = {"card": "4242", "seconds": 3}
            sent = node.call("Shop/buy/send", body)["invocationId"]
            # Input, payment and sleep are recorded: the payment alone might still be repeated.
            invocation = f"perdure/invocations/{sent}"
            wait_for(
                lambda: node.admin("GET", invocation), lambda row: row.get("command_count") == 3
            )
            process.kill()
        node.kill()
        node.start()
        result = thread.submit(node.attach, sent)
        with connected(program, node.ingress_url):
            assert result.result(60) == "v1 2"
    assert ledger(tmp_path) == ["4242", "4242 again"]


@pytest.mark.long
def test_calls_wait_uncounted_for_a_process(tmp_path: Path) -> None:
    program = write_program(tmp_path)
    with server(tmp_path / "data") as node, ThreadPoolExecutor(1) as thread:
        with connected(program, node.ingress_url):
            assert node.call("Shop/version") == "v1"
        sent = node.call("Shop/version/send")["invocationId"]
        path = f"perdure/invocations/{sent}"
        shown = wait_for(lambda: node.admin("GET", path), lambda found: found["status"] == "ready")
        assert not shown.get("retry_count")
        result = thread.submit(node.attach, sent)
        with connected(program, node.ingress_url):
            assert result.result(60) == "v1"


@pytest.mark.long
def test_new_calls_go_to_the_newest_version_with_a_process(tmp_path: Path) -> None:
    old, new = (write_program(tmp_path / name, name) for name in _folders(tmp_path, "v1", "v2"))
    with server(tmp_path / "data") as node:
        url = node.ingress_url
        with connected(old, url):
            assert node.call("Shop/version") == "v1"
            with connected(new, url):
                assert node.call("Shop/version") == "v2"
                with connected(old, url):  # a replica with old code that starts again
                    assert {node.call("Shop/version") for _ in range(20)} == {"v2"}
            wait_for(lambda: node.call("Shop/version"), lambda found: found == "v1")


@pytest.mark.long
def test_a_new_version_continues_what_the_old_one_has_begun(tmp_path: Path) -> None:
    with server(tmp_path / "data") as node, ThreadPoolExecutor(1) as thread:
        with connected(write_program(tmp_path), node.ingress_url) as process:
            sent = node.call("Shop/buy/send", {"card": "7", "seconds": 3})["invocationId"]
            wait_for(lambda: ledger(tmp_path), lambda paid: paid == ["7"])
            process.terminate()
            assert process.wait(60) == 0
        result = thread.submit(node.attach, sent)
        with connected(write_program(tmp_path, "v2"), node.ingress_url):
            assert result.result(60) == "v2 2"
    assert ledger(tmp_path) == ["7", "7 again"]


@pytest.mark.long
def test_what_does_not_fit_new_code_waits_for_code_that_fits(tmp_path: Path) -> None:
    with server(tmp_path / "data") as node, ThreadPoolExecutor(1) as thread:
        with connected(write_program(tmp_path), node.ingress_url) as process:
            sent = node.call("Shop/buy/send", {"card": "7", "seconds": 1})["invocationId"]
            wait_for(lambda: ledger(tmp_path), lambda paid: paid == ["7"])
            process.terminate()
            process.wait(60)
        result = thread.submit(node.attach, sent)
        program = write_program(tmp_path, "v2")
        changed = program.read_text()
        program.write_text(changed.replace("paid = await charge(card)", "paid = 1"))
        path = f"perdure/invocations/{sent}"
        with connected(program, node.ingress_url):
            shown = wait_for(lambda: node.admin("GET", path), lambda each: "last_failure" in each)
            assert "charge" in str(shown["last_failure"])
            assert node.call("Shop/version") == "v2"
            assert not result.done()
        program.write_text(changed.replace("v2", "v3"))
        with connected(program, node.ingress_url):
            assert result.result(60) == "v3 2"
    assert ledger(tmp_path) == ["7", "7 again"]


@pytest.mark.long
def test_a_program_that_imports_handlers_takes_nothing_over(tmp_path: Path) -> None:
    shop = write_program(tmp_path)
    (tmp_path / "mail.py").write_text(
        "from perdure import Service\n"
        "from shop import buy, shop\n"
        "mail = Service('Mail')\n"
        "@mail.handler\n"
        "async def send() -> str:\n"
        "    return await buy(card='7')\n"
    )
    with server(tmp_path / "data") as node, connected(shop, node.ingress_url):
        before = node.admin("GET", "services/Shop")["deployment_id"]
        with connected(tmp_path / "mail.py", node.ingress_url):
            assert node.call("Mail/send") == "v1 2"
            assert node.admin("GET", "services/Shop")["deployment_id"] == before
            with connected(write_program(tmp_path, "v2", "other"), node.ingress_url, "--replace"):
                assert node.call("Shop/version") == "v2"


def test_process_is_disconnected_when_its_key_is_revoked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "CONNECTED_CHECK_MS", 100)
    node = RunningNode(tmp_path / "data")
    node.start()
    try:
        made = {role: _make_key(node, role) for role in ("service", "viewer")}
        program = write_program(tmp_path)
        with connected(program, node.ingress_url, key=made["service"]):
            assert node.call("/Shop/version").json() == "v1"
            (process,) = node.node.programs.processes.all()
            assert process.caller == "key/service"
            assert node.admin("DELETE", "/perdure/keys/service").status == 204
            wait_for(node.node.programs.processes.all, lambda found: not found)
    finally:
        node.stop(is_clean=True)  # the worker may have been killed while reconnecting


def test_worker_that_ignores_checks_stays_connected_until_its_key_is_rotated(tmp_path, monkeypatch):
    monkeypatch.setattr(connections, "CONNECTED_CHECK_MS", 100)
    checks = []

    async def time_out(self, connection):
        checks.append(connection)

    monkeypatch.setattr(connections.ConnectedWorkers, "_request_credentials", time_out)
    node = RunningNode(tmp_path / "data")
    node.start()
    try:
        with connected(write_program(tmp_path), node.ingress_url, key=_make_key(node, "service")):
            assert node.call("/Shop/version").json() == "v1"
            workers = node.node.programs.processes.all
            before = workers()
            wait_for(lambda: len(checks), lambda count: count >= 10)
            assert workers() == before
            assert node.admin("POST", "/perdure/keys/service/roll").status == 200
            wait_for(workers, lambda connected: not connected)
    finally:
        node.stop()


def _make_key(node: RunningNode, role: str) -> str:
    response = node.admin("POST", "/perdure/keys", {"name": role, "role": role})
    assert response.status == 201, response
    found: str = response.json()["key"]
    return found


def _folders(folder: Path, *names: str) -> list[str]:
    for name in names:
        (folder / name).mkdir()
    return list(names)


@pytest.mark.long
def test_schedules_follow_a_renamed_service_and_its_rollback(tmp_path: Path) -> None:
    def scheduled() -> list[str]:
        return [each["name"] for each in node.admin("GET", "perdure/schedules")["schedules"]]

    program = tmp_path / "jobs.py"
    with server(tmp_path / "data") as node, ExitStack() as previous:
        for name in ("Mail", "Reports", "Mail"):
            program.write_text(
                "from perdure import Service\n"
                f"service = Service('{name}')\n"
                "@service.handler(schedule='0 2 * * *')\n"
                "async def send() -> None: ...\n"
                "shop = Service('Shop')\n"
                "@shop.handler\n"
                "async def buy() -> None: ...\n"
            )
            with ExitStack() as starting:
                process = starting.enter_context(connected(program, node.ingress_url))
                previous.close()
                previous.push(starting.pop_all())
            previous.callback(process.wait, 60)
            previous.callback(process.terminate)
            wait_for(scheduled, lambda names, name=name: names == [f"{name}/send"])
