"""A successful invocation that wasn't deterministic says so wherever an operator looks."""

import re
from urllib.request import urlopen

import pytest
from tests.support.command_line import run_perdure
from tests.system.ui.conftest import PICTURES, Visitor
from tests.system.ui.running_shop import RunningShop

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    running = RunningShop(tmp_path_factory.mktemp("arguments"))
    running.deploy("references.py")
    yield running
    running.stop()


@pytest.fixture(scope="module")
def invocation(running) -> str:
    running.shop.call("References/order")
    (row,) = running.admin("GET", "perdure/invocations?service=References")["invocations"]
    return row["id"]


def test_page_shows_the_line_and_the_usual_cause(visitor: Visitor, invocation: str) -> None:
    page = visitor.open(f"invocations/{invocation}")
    problem = page.locator(".problems li", has_text="Replayed with different arguments")
    assert re.search(r"references.py:\d+ .*uuid.uuid4", problem.inner_text())
    page.screenshot(path=PICTURES / "changed-arguments.png", full_page=True)


def test_command_line_shows_them_too(running, invocation: str) -> None:
    text = run_perdure("invocations", "describe", invocation, "--admin-url", running.url).stdout
    assert re.search(r"not deterministic .*references.py:\d+ .*different arguments", text)


def test_metric_counts_the_invocation_once(running, invocation: str) -> None:
    with urlopen(f"{running.node_url}metrics") as response:
        assert re.search(rb"\nperdure_changed_arguments_total\S* 1\.0\n", response.read())
