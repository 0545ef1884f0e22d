"""Measures how long the first page takes, from its address to its numbers on the screen.

``python -m tests.system.ui.first_paint``, while nothing else runs. Each cold start has an empty
cache. The line "text" is for a short text of the same node: what browser and machine take for any
page. The CPU time of the page hardly depends on what else runs.
"""

import sys
import tempfile
from pathlib import Path
from statistics import median

from playwright.sync_api import BrowserContext, sync_playwright
from tests.system.ui.conftest import QUIET
from tests.system.ui.running_shop import RunningShop

# When something is there, and after the frame that shows it, in ms since the navigation began.
_WATCH = """
new MutationObserver((_, observer) => {
  if (!document.querySelector("main .numbers, body > pre")) return;
  observer.disconnect();
  window.drawnAt = performance.now();
  requestAnimationFrame(() => setTimeout(() => { window.paintedAt = performance.now(); }));
}).observe(document, { childList: true, subtree: true });
"""
_TIMES = """() => {
  const last = (kind) => Math.max(0, ...performance.getEntriesByType("resource")
    .filter(({ name, responseEnd }) => kind.test(name) && responseEnd < drawnAt)
    .map(({ responseEnd }) => responseEnd));
  const [{ responseEnd }] = performance.getEntriesByType("navigation");
  return { page: responseEnd, files: last(/static/), data: last(/perdure/), drawn: drawnAt,
    painted: paintedAt };
}"""


def _measure(context: BrowserContext, url: str) -> dict[str, float]:
    """Returns when the page was there, its files, its data, and its numbers; and its CPU time."""
    page = context.new_page()
    session = context.new_cdp_session(page)
    session.send("Performance.enable", {"timeDomain": "threadTicks"})
    page.add_init_script(_WATCH)
    page.goto(url)
    page.wait_for_function("() => window.paintedAt")
    times: dict[str, float] = page.evaluate(_TIMES)
    metrics = session.send("Performance.getMetrics")["metrics"]
    busy = next(each["value"] for each in metrics if each["name"] == "TaskDuration")
    page.close()
    return {**times, "CPU": busy * 1000}


def main(chromium: str, count: int) -> None:
    with tempfile.TemporaryDirectory() as folder, sync_playwright() as driver:
        running = RunningShop(Path(folder))
        browser = driver.chromium.launch(executable_path=chromium, args=list(QUIET))
        starts: dict[str, list[dict[str, float]]] = {"text": [], "cold": [], "warm": []}
        try:
            running.shop.day()
            for _ in range(count):
                context = browser.new_context(viewport={"width": 1280, "height": 900})
                for name, found in starts.items():
                    place = "version" if name == "text" else "ui/"
                    found.append(_measure(context, f"{running.url}/{place}"))
                context.close()
        finally:
            browser.close()
            running.stop()
    print("ms     " + "".join(f"{name:>16}" for name in starts["cold"][0]))
    for name, found in starts.items():
        columns = [[each[column] for each in found] for column in found[0]]
        print(f"{name:<7}" + "".join(f"{median(c):9.0f} ({min(c):4.0f})" for c in columns))
    over = [
        cold["painted"] - text["painted"]
        for text, cold in zip(starts["text"], starts["cold"], strict=True)
    ]
    print(f"medians (best); cold starts take {median(over):.0f} ms longer than a text")


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "/usr/bin/chromium", 15)
