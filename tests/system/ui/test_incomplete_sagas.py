"""A successful invocation that has skipped a refund stands out wherever an operator looks."""

import re
from urllib.request import urlopen

import pytest
from tests.support.command_line import run_perdure
from tests.system.ui.conftest import PICTURES, Visitor
from tests.system.ui.running_shop import RunningShop

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    running = RunningShop(tmp_path_factory.mktemp("sagas"))
    running.deploy("rejections.py")
    for postcode in ("10115", "N1 9GU"):
        running.shop.call("Rejections/order", postcode)
    yield running
    running.stop()


def test_overview_leads_to_the_report(visitor: Visitor) -> None:
    page = visitor.open("")
    page.get_by_role("heading", name="1 run left a saga incomplete").wait_for()
    page.get_by_role("link", name="Show flagged invocations").click()
    page.get_by_role("heading", name="Invocations 1", exact=True).wait_for()
    page.get_by_role("link", name="saga incomplete").wait_for()
    page.locator("td.target-column a").first.click()
    page.locator(".problems").get_by_text("skipped: refund").wait_for()
    page.screenshot(path=PICTURES / "saga-incomplete.png", full_page=True)


def test_command_line_shows_the_flag_and_the_report(running) -> None:
    def invocations(*arguments: str) -> str:
        return run_perdure("invocations", *arguments, "--admin-url", running.url).stdout

    _, row = invocations("list", "--saga", "incomplete").splitlines()
    assert re.search("succeeded .* saga incomplete", row)
    report = r"saga incomplete .*skipped: refund.* rejections.py:\d+ .*final=ValueError"
    assert re.search(report, invocations("describe", row.split()[0]))


def test_metric_counts_the_run(running) -> None:
    with urlopen(f"{running.node_url}metrics") as response:
        assert re.search(rb"\nperdure_incomplete_sagas_total\S* 1\.0\n", response.read())
