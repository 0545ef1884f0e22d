"""Rows of the list of invocations: labels, input previews, moves, and hidden children."""

import json
import re
import urllib.request
from urllib.parse import parse_qs, urlsplit

import pytest
from tests.system.ui.conftest import PICTURES, Visitor
from tests.system.ui.running_shop import RunningShop

pytestmark = pytest.mark.slow

MARKUP = '"<img src=x onerror=alert(1)>\u202e' + "long " * 100 + '"'


def schedule(running: RunningShop, body: bytes, labels: str) -> str:
    headers = {"content-type": "application/json", "x-perdure-labels": labels}
    url = f"{running.shop.url}/Parcel/preview/pack/send?delay=1h"
    with urllib.request.urlopen(urllib.request.Request(url, body, headers), timeout=30) as response:
        return json.load(response)["invocationId"]


def test_rows_show_labels_and_inputs(visitor: Visitor, running: RunningShop) -> None:
    labels = f"a=<b>bold</b>,b={'x' * 60},c=3,d=4,e=5"
    bodies = (MARKUP.encode(), b"\xffPE1secret", b"\x89PNG")
    ids = [schedule(running, body, labels if body is bodies[0] else "a=1") for body in bodies]
    page = visitor.open("invocations")
    table = page.get_by_role("table")
    table.get_by_text("<img src=x onerror=alert(1)>⟨U+202E⟩long").wait_for()
    for text in ("encrypted, 10", "binary, 4", "a=<b>bold</b>", "+1"):
        assert table.get_by_text(text).count() == 1
    assert table.locator("img, b").count() == 0
    PICTURES.mkdir(parents=True, exist_ok=True)
    for width, theme in ((1280, "light"), (1280, "dark"), (390, "light")):
        page.set_viewport_size({"width": width, "height": 900})
        page.emulate_media(color_scheme=theme)
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        page.screenshot(path=PICTURES / f"previews-{width}-{theme}.png")
    for id in ids:
        running.admin("PATCH", f"invocations/{id}/kill")


def test_children_can_be_hidden(visitor: Visitor, running: RunningShop) -> None:
    parents = running.admin("GET", "perdure/invocations?order=newest&children=hide&limit=1")
    moved = {"from_deployment": "dp_1", "cause": "resume"}
    parent = {**parents["invocations"][0], "moved": moved}
    page = visitor.open("invocations")
    page.get_by_role("table").wait_for()

    def search(route) -> None:
        """Finds the parent after three pages of children, or at once if the list starts there."""
        query = parse_qs(urlsplit(route.request.url).query)
        searched = int(query.get("cursor", ["0"])[0])
        if "created_after" in query:
            route.fulfill(json={"invocations": []})
        elif searched == 3 or "created_before" in query:
            route.fulfill(json={"invocations": [parent]})
        else:
            until = "2999-01-01T00:00:00.000Z"
            route.fulfill(
                json={"invocations": [], "cursor": str(searched + 1), "looked_until": until}
            )

    page.route(re.compile(r"perdure/invocations\?.*children=hide"), search)
    page.get_by_label("Hide children").check()
    page.get_by_role("heading", name="Invocations 1", exact=True).wait_for()
    page.get_by_text("moved to new code").wait_for()
    assert page.url.endswith("children=hide")
    with page.expect_request("**/perdure/jobs") as sent:
        page.get_by_role("button", name="Bulk action").click()
    assert sent.value.post_data_json["filter"] == {"children": "hide"}
