"""Every page in both themes and three widths: no fault, accessible, and a picture of it."""

from typing import Any

import pytest
from tests.system.ui.conftest import PICTURES, Visitor
from tests.system.ui.orders import MARKUP
from tests.system.ui.running_shop import RunningShop

pytestmark = pytest.mark.slow

# Names of the pictures, and addresses; in braces the name of an invocation.
PAGES = {
    "overview": "",
    "invocations": "invocations",
    "attention": "invocations?view=attention",
    "failing": "invocations/{order 4707}",
    "deadlock": "invocations/{anna to ben}",
    "paused": "invocations/{bounced}",
    "finished": "invocations/{order 4700}",
    "objects": "objects",
    "object": "objects/Wallet/anna",
    "keys": "objects/Wallet",
    "services": "services",
    "handler": "services/Stock/reserve",
    "service": "services/Checkout",
    "deployments": "deployments",
    "cluster": "cluster",
    "node": "cluster/nodes/node-1",
    "partition": "cluster/partitions/0",
    "manual": "docs/ui",
    "compare": "compare/{order 4700}/{order 4711}",
    "file": "file",
    "jobs": "jobs",
    "sql": "sql",
    "settings": "settings",
    "limits": "limits",
    "hooks": "hooks",
    "sources": "sources",
    "schedules": "schedules",
    "schedule": "schedules/stocktaking",
    "stream": "invocations/{answer}",
    "streams": "streams",
    "chat": "streams/of/chat%2F42",
    "subscription": "streams/subscriptions/archive",
}
# Pages alternate between them, so each is seen in both themes and three widths.
LOOKS = (
    ((1280, "light"), (820, "dark"), (390, "light")),
    ((1280, "dark"), (820, "light"), (390, "dark")),
)
# What the page names in its head, so that browsers load it at once, is of use.
ARE_PRELOADS_USED = """() =>
  [...document.querySelectorAll("link[rel=preload]")].every(({ href }) => asked.includes(href))
"""
RULES = {"runOnly": ["wcag2a", "wcag2aa", "wcag21aa"], "resultTypes": ["violations"]}


@pytest.mark.parametrize("name", PAGES)
def test_page_is_accessible_and_whole(name: str, visitor: Visitor, running: RunningShop) -> None:
    from axe_playwright_python.sync_playwright import Axe

    PICTURES.mkdir(parents=True, exist_ok=True)
    page = visitor.open(PAGES[name].format_map(running.shop.sent))
    page.wait_for_function(ARE_PRELOADS_USED)
    number = list(PAGES).index(name)
    looks = LOOKS[number % len(LOOKS)]
    for width, theme in looks:
        page.set_viewport_size({"width": width, "height": 900 if width > 500 else 780})
        page.emulate_media(color_scheme=theme)
        page.wait_for_function("() => !document.querySelector('.loading')")
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), width
        page.screenshot(path=PICTURES / f"{name}-{width}-{theme}.png")
        # This takes longest, so each page is checked in one look, either wide or narrow.
        if (width, theme) == looks[number // len(LOOKS) % len(looks)]:
            found: Any = Axe().run(page, options=RULES)
            serious = [
                (each["id"], each["nodes"][0]["html"], each["nodes"][0]["failureSummary"])
                for each in found.response["violations"]
                if each["impact"] in ("serious", "critical")
            ]
            assert serious == [], (width, theme)


def test_markup_of_users_stays_text(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open("invocations?service=Stock")
    page.get_by_text(MARKUP).first.wait_for()
    page.goto(f"{running.url}/ui/invocations/{running.shop.sent['markup']}?step=0")
    page.locator(".json-string", has_text=MARKUP).wait_for()
    assert page.locator("main img").count() == 0
