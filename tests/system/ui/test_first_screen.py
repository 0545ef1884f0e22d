"""An invocation's timeline is on the first screen, however much there is to explain."""

from collections.abc import Iterator

import pytest
from tests.system.ui.conftest import PICTURES, Visitor
from tests.system.ui.running_shop import RunningShop

pytestmark = pytest.mark.slow

TIMELINE_TOP_MAX = 560  # leaves room for about eight steps
# Each invocation's name, and the element that explains it.
CAUSES = {
    "failing": ".current-failure",
    "failed": "h1:has-text('Failed after')",
    "paused": ".current-failure",
    "chain": ".chain li:nth-child(8)",
    "anna to ben": ".deadlock",
    "children": ".children:has-text('KeyError')",
    "warning": ".problems li",
    "long key": ".awaited",
}


@pytest.fixture(scope="module")
def running(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningShop]:
    running = RunningShop(tmp_path_factory.mktemp("first-screen"))
    for program in ("verbose.py", "fan_out.py", "rejections.py"):
        running.deploy(program)
    shop = running.shop
    shop.deadlock()
    shop.send("Verbose/retry/send", name="failing")
    shop.send("Verbose/reject/send", "a large input " * 20_000, "failed")
    shop.send("Mails/confirm/send", {"customer": "kim@bounced.example", "order": "1"}, "paused")
    shop.send("Verbose/descend/send", 6, "chain")
    shop.send("Rows/sheet/send", 80, "children")
    shop.send("Rejections/order/send", "N1 9GU", "warning")
    shop.send(f"Parcel/{'k' * 1000}/pack/send", "anna", "long key")
    yield running
    running.stop()


@pytest.mark.parametrize("name", CAUSES)
def test_timeline_is_beside_the_cause(visitor: Visitor, running: RunningShop, name: str) -> None:
    page = visitor.open(f"invocations/{running.shop.sent[name]}", 1440)
    page.locator(CAUSES[name]).wait_for()

    def edge(selector: str, side: str) -> float:
        return float(page.locator(selector).evaluate(f"e => e.getBoundingClientRect().{side}"))

    page.screenshot(path=PICTURES / f"first-screen-{name}-1440.png")
    assert edge(".timeline", "top") <= TIMELINE_TOP_MAX
    assert edge(".timeline", "right") < edge(".facts", "left")

    for width in (1024, 390):  # in a single column, the cause comes first
        page.set_viewport_size({"width": width, "height": 900})
        page.screenshot(path=PICTURES / f"first-screen-{name}-{width}.png")
        assert edge(CAUSES[name], "top") < edge(".timeline", "top") < edge(".facts", "top")
        assert page.evaluate("document.documentElement.scrollWidth") <= width
