"""Every action and form copes with double clicks, refusals, a cut network and duplicate names."""

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from tests.support.polling import wait_for
from tests.system.ui.conftest import Visitor
from tests.system.ui.running_shop import RunningNode
from tests.system.ui.walks import ACTIONS, DIALOG, FORMS, HARMLESS, Walk

pytestmark = pytest.mark.slow

STATIC = Path(__file__).resolve().parents[3] / "admin/ui/static"
REFUSAL = "not today"
WALKS = ACTIONS | {
    f"{module}-{index}": walk
    for module, walks in FORMS.items()
    for index, walk in enumerate(walks)
    if walk not in ACTIONS.values()
}
_HANDLER = "service://Desk/write"
_TAKEN = {
    "perdure/schedules/taken": {"call": "Desk/write", "input": "hello", "every": "1d"},
    "perdure/views/sql%3A%20taken": {"content": "SELECT 1"},
    "perdure/hooks/taken": {"to": _HANDLER, "events": ["killed"]},
    "perdure/webhooks/taken": {"to": _HANDLER, "verify": "none"},
    "perdure/limits": {"pattern": "@taken", "concurrency": 2},
    "perdure/limits/members": {"handlers": "Desk/*", "pool": "@taken"},
    "perdure/databases/taken": {"properties": {"host": "127.0.0.1"}},
    "perdure/stream-subscriptions/taken": {
        "type": "webhook",
        "pattern": "chat/*",
        "webhook": {"url": _HANDLER},
    },
}


@pytest.fixture(scope="module")
def running(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    running = RunningNode(tmp_path_factory.mktemp("desk"), "up", settings={})
    yield running
    running.stop()


@pytest.fixture(scope="module")
def names(running: RunningNode) -> dict[str, str]:
    """Fills the node, and returns the values that walks refer to in braces."""
    running.deploy("desk.py")
    latest = running.deploy("desk.py")
    ids = {
        "succeeded": running.shop.send("Desk/write/send", "hello"),
        "failed": running.shop.send("Desk/write/send", "undeliverable"),
        "waiting": running.shop.send("Request/1/run/send"),
        "filled": running.shop.send("Drawer/top/fill/send"),
    }
    list_completed = partial(running.admin, "GET", "perdure/invocations?status=completed")
    wait_for(list_completed, lambda found: len(found["invocations"]) == len(ids) - 1)
    for path, body in _TAKEN.items():
        running.admin("PUT", path, body)
    brokers = {"bootstrap.servers": "127.0.0.1:1"}
    running.admin("POST", "kafka-clusters", {"name": "taken", "properties": brokers})
    return ids | {"uri": running.admin("GET", f"deployments/{latest}")["uri"]}


class Network:
    """Holds a page's changes until the test decides their fate, so that none reaches the node."""

    def __init__(self, page: Any) -> None:
        self._page = page
        self.held: list[Any] = []
        self.is_open = False
        page.route(re.compile(r"^(?!.*/ui/)"), self._on_request)

    def take(self) -> Any:
        """Waits for a change, and returns its route."""
        wait_for(lambda: self._page.evaluate("0") or self.held)
        return self.held.pop()

    def refuse(self, message: str) -> None:
        self.take().fulfill(status=422, json={"message": message})

    def _on_request(self, route: Any) -> None:
        request = route.request
        is_read = request.method == "GET" or re.search(r"/(query|lookup)$|preview", request.url)
        if self.is_open or is_read or '"dry_run":true' in (request.post_data or ""):
            route.fallback()
        else:
            self.held.append(route)


def _amend(fields: Mapping[str, object], route: Any) -> None:
    route.fulfill(json=route.fetch().json() | fields)


def follow(visitor: Visitor, walk: Walk, names: dict[str, str]) -> tuple[Any, Network]:
    page = visitor.open(walk.page.format(**names))
    for path, fields in walk.amended.items():
        page.route(f"**/perdure/**{path}", partial(_amend, fields))
        page.reload()
    network = Network(page)
    for index, step in enumerate(walk.steps):
        place = page.locator("dialog[open], main:not(:has(dialog[open]))")
        if isinstance(step, tuple):
            field = place.get_by_label(step[0]).first
            is_choice = field.evaluate("(field) => field.tagName") == "SELECT"
            (field.select_option if is_choice else field.fill)(step[1].format(**names))
            continue
        place.get_by_role("button", name=step, exact=True).first.click()
        if walk.option and index == len(walk.steps) - 2:
            network.refuse(f"use {walk.option}")
            page.locator(".outcome.bad").wait_for()
        elif index == 0 and (len(walk.steps) > 1 or walk.button == DIALOG):
            page.get_by_role("dialog").wait_for()
    return page, network


def read_input(page: Any) -> list[str]:
    fields = page.locator("form :is(input:not([type=checkbox]), textarea, select)")
    return [*fields.evaluate_all("all => all.map((each) => each.value)")]


def click_again(button: Any, count: int) -> None:
    button.hover(force=True)
    button.page.mouse.down(click_count=count)
    button.page.mouse.up(click_count=count)


@pytest.mark.parametrize("name", WALKS)
def test_change_acts_once_and_reports_its_fate(
    visitor: Visitor, running: RunningNode, names: dict[str, str], name: str
) -> None:
    walk = WALKS[name]
    visitor.allows_failed_requests = True
    page, network = follow(visitor, walk, names)
    button = page.locator(walk.button)
    button.click()
    typed = read_input(page)
    click_again(button, 1)  # An impatient user tries again while the request is under way.
    page.keyboard.press("Enter")
    network.refuse(REFUSAL)
    page.get_by_text(REFUSAL).first.wait_for()
    assert button.evaluate("(button) => button === document.activeElement")
    click_again(button, 2)  # The answer came between the two halves of a double click.

    button.click()
    network.take().abort()
    page.get_by_text("the outcome is unknown").wait_for()
    assert network.held == []

    if walk.existing:
        before = running.admin("GET", walk.existing)
        network.is_open = True
        button.click()
        page.get_by_role("alert").filter(has_text=re.compile("exists|already")).wait_for()
        assert running.admin("GET", walk.existing) == before

    if walk.button == DIALOG:
        assert read_input(page) == typed
        url = page.url
        page.keyboard.press("Escape")
        page.get_by_role("dialog").wait_for(state="detached")
        assert page.url == url
    page.unroute_all(behavior="ignoreErrors")


def test_every_action_has_a_walk() -> None:
    source = (STATIC / "lib/actions.js").read_text()
    table = source.partition("export const ACTIONS = {")[2].partition("\n};")[0]
    names = re.findall(r'^  "?([\w-]+)"?:', table, re.MULTILINE)
    assert {*names, *re.findall(r'option: "(--[\w-]+)"', source)} == ACTIONS.keys()


def test_every_form_has_a_walk() -> None:
    found = Counter(
        path.relative_to(STATIC).as_posix()
        for path in STATIC.glob("pa*/*.js")
        for _ in re.findall(r"<form\b|<\$\{(Dialog|FormDialog|GuardedForm)\}", path.read_text())
    )
    assert found == Counter({module: len(walks) for module, walks in FORMS.items()}) + Counter(
        HARMLESS
    )
