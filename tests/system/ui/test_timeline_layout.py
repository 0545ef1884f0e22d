"""On a laptop, the timeline has room for its bars, and wraps names between their words."""

from collections.abc import Iterator

import pytest
from tests.system.ui.conftest import PICTURES, Visitor
from tests.system.ui.running_program import RunningProgram

pytestmark = pytest.mark.slow

NAMES = ("send_order_confirmation_email", "reconcileOutstandingInvoicesForCustomer", "x" * 80)
PROGRAM = f"""
from perdure import Service, step

office = Service("Office")

def named(name):
    @step(name=name)
    async def work() -> None: ...
    return work

STEPS = [named(name) for name in {NAMES!r}]

@office.handler
async def close() -> None:
    for work in STEPS:
        await work()
"""
# Returns the lines on which the browser has drawn an element's text.
LINES = """(element) => {
  const [lines, range] = [new Map(), new Range()];
  const walker = document.createTreeWalker(element, NodeFilter.SHOW_TEXT);
  for (let node; (node = walker.nextNode()); ) {
    for (let index = 0; index < node.length; index++) {
      range.setStart(node, index);
      range.setEnd(node, index + 1);
      const { top } = [...range.getClientRects()].at(-1);
      lines.set(top, (lines.get(top) ?? "") + node.data[index]);
    }
  }
  return [...lines.values()];
}"""


@pytest.fixture
def running(chromium: str, tmp_path) -> Iterator[RunningProgram]:
    (tmp_path / "office.py").write_text(PROGRAM)
    running = RunningProgram(tmp_path / "office.py", tmp_path, "")
    yield running
    running.stop()


def test_bars_and_names_fit(visitor: Visitor, running: RunningProgram) -> None:
    page = visitor.open(f"invocations/{running.shop.send('Office/close/send')}", 1360)
    snake, camel, endless = (page.locator(".step-text", has_text=name) for name in NAMES)
    endless.wait_for()
    page.screenshot(path=PICTURES / "timeline-1360.png")

    def width(selector: str) -> int:
        return int(page.locator(selector).evaluate("element => element.offsetWidth"))

    assert width(".strip .track") >= 0.4 * width(".timeline")
    *ended, _ = snake.evaluate(LINES)
    assert ended and all(line.endswith("_") for line in ended)
    _, *continued = camel.evaluate(LINES)
    assert continued and all(line[0].isupper() for line in continued)
    assert len(endless.evaluate(LINES)) > 1  # A word that is wider than the column has to break.
