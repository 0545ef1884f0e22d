"""What people do with a cluster of three nodes on its pages."""

import asyncio
import re
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest
from tests.support.cluster import Cluster
from tests.system.ui.conftest import DEADLINE_MS

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

pytestmark = pytest.mark.slow

# Responses to reads arrive late: only once `released` is true.
_HOLD_READS = """
window.held = [];
window.released = false;
const load = window.fetch;
window.fetch = async (target, options) => {
  const response = await load(target, options);
  if (options.method === "GET" && !released) await new Promise((go) => held.push(go));
  return response;
};
void 0;
"""


@pytest.fixture(scope="module")
def servers(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes. They start before the browser, whose driver has an event loop."""
    servers = Cluster(tmp_path_factory.mktemp("cluster"))
    servers.start()
    try:
        asyncio.run(servers.wait_healthy())
        yield servers
    finally:
        for node in servers.nodes:
            if node.process is not None:
                node.kill()


@pytest.fixture
def page(servers: Cluster, browser: "Browser") -> "Iterator[Page]":
    page = browser.new_context(reduced_motion="reduce").new_page()
    page.set_default_timeout(DEADLINE_MS)
    page.goto(f"http://127.0.0.1:{servers.nodes[0].admin_port}/ui/cluster")
    yield page
    page.context.close()


def test_leader_of_a_partition_is_moved_preferred_and_frozen(page: "Page") -> None:
    page.get_by_role("link", name="3", exact=True).click()
    heading = page.get_by_role("heading", level=1)
    heading.filter(has_text="Partition 3 is led by").wait_for()
    former = heading.get_by_role("link").inner_text()
    other = "n1" if former != "n1" else "n2"
    row = page.get_by_role("table", name="Replicas").get_by_role("row").filter(has_text=other)
    # The first rebalancing may already have made it the leader.
    prefer = row.get_by_role("button", name=re.compile("Make leader|Set as preferred"))
    prefer.click()
    row.get_by_text("preferred", exact=True).wait_for()
    page.get_by_role("button", name="Freeze").click()
    page.get_by_role("button", name="Unfreeze").click()
    page.get_by_role("button", name="Freeze", exact=True).wait_for()
    heading.filter(has_text=f"Partition 3 is led by {other}").wait_for()
    page.get_by_role("button", name="Clear preferred leader").click()
    prefer.wait_for()


def test_change_is_seen_although_an_older_answer_comes_after_it(page: "Page") -> None:
    page.evaluate("localStorage.setItem('perdure', JSON.stringify({ live: false }))")
    page.goto(f"{page.url}/partitions/6")
    page.get_by_role("button", name="Freeze").wait_for()
    page.evaluate(_HOLD_READS)
    page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
    page.wait_for_function("held.length > 0")
    with page.expect_response(lambda response: response.request.method == "PATCH"):
        page.get_by_role("button", name="Freeze").click()
    page.get_by_role("button", name="Freeze", disabled=False).wait_for()
    page.evaluate("released = true; held.forEach((go) => go())")
    page.get_by_role("button", name="Unfreeze").click()
    page.get_by_role("button", name="Freeze", exact=True).wait_for()


def test_replicas_of_a_log_are_compared(page: "Page") -> None:
    page.get_by_role("link", name="5", exact=True).click()
    page.get_by_role("button", name="Verify replicas").click()
    page.get_by_text("All replicas match").wait_for()


def test_node_is_drained_and_put_back(page: "Page") -> None:
    page.get_by_role("link", name="n3").click()
    heading = page.get_by_role("heading", level=1)
    heading.filter(has_text="n3 leads").wait_for()
    page.get_by_role("button", name="Drain").click()
    page.get_by_role("dialog").get_by_role("button", name="Drain").click()
    heading.filter(has_text="is draining").wait_for()
    page.get_by_role("button", name="Undrain").click()
    heading.filter(has_text="n3 leads").wait_for()


def test_each_page_names_what_keeps_the_cluster_from_working(
    page: "Page", servers: Cluster
) -> None:
    servers.nodes[2].kill()
    cause = page.locator(".problems li").filter(has_text="n3 is dead")
    cause.locator(".consequence").filter(has_text="2 of 3 metadata voters").wait_for()
    assert "perdure nodes replace n3" in cause.inner_text()
    servers.nodes[1].kill()
    heading = page.get_by_role("heading", level=1)
    heading.filter(has_text=re.compile("n2, n3 are dead")).wait_for()
    page.goto(page.url.replace("cluster", "services"))
    bar = page.get_by_role("alert").filter(has_text="rejected until this is resolved")
    bar.get_by_role("link").click()
    page.get_by_role("table", name="Nodes").wait_for()
