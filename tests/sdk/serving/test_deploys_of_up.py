"""``perdure up`` after its program has been renamed or broken."""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.error import HTTPError

import pytest
from tests.sdk.connected_processes import Server, ledger, write_program
from tests.support.polling import wait_for

pytestmark = pytest.mark.long

_PROGRAM = """
from pathlib import Path
from perdure import Service, awakeable, step

shop = Service("Shop", inactivity_timeout=0.1)

@step
async def ask(ticket: str) -> None:
    with Path(__file__).with_name("ledger").open("a") as ledger:
        print(ticket, file=ledger)

@shop.handler()
async def buy(item: str, count: int) -> str:
    approval = awakeable(bool)
    await ask(approval.id)
    await approval
    return f"{count} {item} from {Path(__file__).name}"
"""
_MAIL = """
mail = Service("Mail")

@mail.handler
async def send() -> None: ...
"""


@contextmanager
def up(program: Path, *options: str) -> Iterator[Server]:
    node = Server(program.parent / "data", str(program), "--processes=1", *options, command="up")
    node.start()
    try:
        wait_for(lambda: node.admin("GET", "perdure/workers")["workers"], bool)
        yield node
    finally:
        node.kill()


def test_invocation_and_override_follow_a_renamed_file_and_handler(tmp_path: Path) -> None:
    shop, store = tmp_path / "shop.py", tmp_path / "store.py"
    shop.write_text(_PROGRAM)
    with up(shop) as node:
        sent = node.call("Shop/buy/send", {"item": "pens", "count": 2})["invocationId"]
        path = f"perdure/invocations/{sent}"
        node.admin("PATCH", "services/Shop", {"abort_timeout": "7m"})
        wait_for(lambda: node.admin("GET", path), lambda row: row["status"] == "suspended")
    store.write_text(_PROGRAM.replace("()\nasync def buy", '(name="buy")\nasync def order') + _MAIL)
    with up(store, "--replace") as node:
        (ticket,) = ledger(tmp_path)
        node.call(f"restate/awakeables/{ticket}/resolve", True)
        assert node.attach(sent) == "2 pens from store.py"
        assert node.admin("GET", "services/Shop")["abort_timeout"] == "7m"
    assert ledger(tmp_path) == [ticket]


def test_status_reports_the_import_error_after_a_failed_reload(tmp_path: Path) -> None:
    program = write_program(tmp_path)
    with up(program) as node:

        def problem(words: str) -> str:
            problems = (each["what"] for each in node.admin("GET", "perdure/cluster")["problems"])
            return next((each for each in problems if words in each), "")

        program.write_text("price = cost\n")
        cause = f"can't be loaded: NameError: name 'cost' is not defined ({program}:1)"
        with pytest.raises(HTTPError) as refused:
            node.admin("POST", "perdure/workers/reload")
        refused.value.close()
        assert cause in wait_for(lambda: problem("the last reload"), bool)
        (worker,) = node.admin("GET", "perdure/workers")["workers"]
        os.kill(worker["pid"], signal.SIGKILL)
        assert cause in wait_for(lambda: problem("keeps crashing"), bool)
        write_program(tmp_path, "v2")
        node.admin("POST", "perdure/workers/reload")
        wait_for(lambda: problem("the last reload"), lambda text: not text)
