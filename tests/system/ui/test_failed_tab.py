"""The overview leads to the list's tab of failed invocations, and to their retention."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.polling import wait_for
from tests.system.ui.conftest import Visitor
from tests.system.ui.running_program import RunningProgram

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def running(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningProgram]:
    """A program with two failed invocations, a cancelled one and one in flight."""
    program = Path(__file__).with_name("incident.py")
    running = RunningProgram(program, tmp_path_factory.mktemp("failed-tab"), "")
    for _ in range(2):
        running.shop.send("Post/deliver/send", "lost")
    cancelled, _ = (running.shop.send("Post/weigh/send") for _ in range(2))
    running.admin("PATCH", f"invocations/{cancelled}/cancel")
    path = "perdure/invocations?result=failed"
    wait_for(lambda: running.admin("GET", path)["invocations"], lambda rows: len(rows) == 2)
    yield running
    running.stop()


@pytest.mark.parametrize(
    ("path", "links"), [("", "[aria-labelledby=failed]"), ("invocations?result=succeeded", ".tabs")]
)
def test_tab_lists_only_failures(visitor: Visitor, path: str, links: str) -> None:
    page = visitor.open(path)
    page.locator(f"{links} a", has_text="failed").click()
    page.locator("h1", has_text="Failed 2").wait_for()
    assert page.locator(".tabs [aria-current]").inner_text() == "Failed"
    assert "weigh" not in page.locator("table.invocations").inner_text()


def test_overview_links_to_the_retention_settings(visitor: Visitor) -> None:
    page = visitor.open("")
    sentence = page.locator("[aria-labelledby=failed] p", has_text="may have expired")
    sentence.locator("a").click()
    page.locator("#changing-how-long-failures-are-kept").wait_for()
    assert page.evaluate("location.hash") == "#changing-how-long-failures-are-kept"
