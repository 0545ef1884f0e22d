"""What is done on one node of a cluster lasts, and every node shows what is true."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import pytest
from tests.support.calls import send_json
from tests.support.cluster import Cluster, ClusterNode
from tests.support.polling import wait_for
from tests.system.ui.conftest import DEADLINE_MS, PICTURES

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def servers(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes. They start before the browser, whose driver has an event loop."""
    folder = tmp_path_factory.mktemp("cluster")
    settings = {"PERDURE_SNAPSHOTS__DESTINATION": (folder / "bucket").as_uri()}
    servers = Cluster(folder, settings, partition_count=3)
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
    page.goto(_url(servers.nodes[0], "ui/cluster"))
    yield page
    page.context.close()


def _url(node: ClusterNode, path: str) -> str:
    return f"http://127.0.0.1:{node.admin_port}/{path}"


def _get(node: ClusterNode, path: str) -> Any:
    return send_json("GET", _url(node, path), None)


def test_every_node_shows_a_snapshot_as_soon_as_it_is_taken(page: "Page", servers: Cluster) -> None:
    name = _get(servers.nodes[0], "perdure/cluster")["controller"]
    [controller] = [node for node in servers.nodes if node.name == name]
    send_json("POST", _url(controller, "perdure/snapshots"), None)
    taken = wait_for(lambda: _get(controller, "perdure/snapshots")["sets"])[0]
    for node in servers.nodes:
        page.goto(_url(node, "ui/cluster"))
        section = page.get_by_role("region", name="Snapshots")
        assert "Latest snapshot" in section.inner_text()
        assert taken in _get(node, "perdure/snapshots")["sets"]


def test_make_leader_is_a_preference_that_can_be_cleared(page: "Page", servers: Cluster) -> None:
    row = page.get_by_role("region", name="Partitions by node").locator("tbody tr").first
    row.get_by_role("button", name="follows").first.click()
    page.get_by_role("dialog").get_by_role("button", name="Make leader").click()
    row.get_by_role("cell").filter(has_text="leads (preferred)").wait_for()
    found = _get(servers.nodes[0], "perdure/partitions/0")
    assert found["pinned"] == found["leader"]
    mark = row.get_by_role("button", name="preferred")
    assert mark.evaluate("e => getComputedStyle(e).color == getComputedStyle(e.parentNode).color")
    mark.click()
    page.get_by_role("dialog").get_by_role("button", name="Clear preferred leader").click()
    row.get_by_text("preferred").wait_for(state="detached")
    row.get_by_role("link").click()
    page.get_by_role("button", name="Make leader").first.click()
    page.get_by_role("row").filter(has_text="preferred").get_by_text("leads").wait_for()
    page.get_by_role("button", name="Clear preferred leader").click()
    page.get_by_text("preferred", exact=True).wait_for(state="detached")


def test_signing_out_ends_the_session_on_every_node_and_through_a_restart(
    page: "Page", servers: Cluster
) -> None:
    first, second, _ = servers.nodes
    key = send_json("POST", _url(first, "perdure/keys"), {"name": "ada", "role": "admin"})["key"]
    page.goto(_url(first, f"ui/#sign-in={key}"))
    leave = page.get_by_role("button", name="Sign out")
    leave.wait_for()
    [cookie] = page.context.cookies()
    headers = {"cookie": f"{cookie['name']}={cookie['value']}"}

    def user_at(node: ClusterNode) -> str:
        return str(page.request.get(_url(node, "perdure/session"), headers=headers).json()["user"])

    assert {user_at(node) for node in servers.nodes} == {"key/ada"}
    with page.expect_event("load"):
        leave.click()
    assert {user_at(node) for node in servers.nodes} == {"anonymous"}
    second.kill()
    second.start()
    with ThreadPoolExecutor(1) as thread:  # The browser's driver has this thread's event loop.
        thread.submit(asyncio.run, servers.wait_healthy()).result()
    assert user_at(second) == "anonymous"


def test_a_dead_node_neither_follows_nor_can_be_made_leader(page: "Page", servers: Cluster) -> None:
    servers.nodes[2].kill()
    row = page.get_by_role("region", name="Partitions by node").locator("tbody tr").first
    cell = row.get_by_role("cell").nth(2)
    cell.filter(has_text="down").wait_for()
    assert cell.get_by_role("button").count() == 0
    row.get_by_role("link").click()
    replica = page.get_by_role("table", name="Replicas").get_by_role("row").filter(has_text="n3")
    replica.filter(has_text="down").wait_for()
    assert replica.get_by_role("button").count() == 0
    replica.get_by_role("link").click()
    assert "follows" not in page.get_by_role("table", name="Partitions").inner_text()
    page.locator(".subject").get_by_text("Start n3").wait_for()
    page.screenshot(path=PICTURES / "dead-node.png")
    page.get_by_role("button", name="Drain").click()
    assert "first step in removing it" in page.get_by_role("dialog").inner_text()


def test_signing_out_without_a_quorum_clears_the_cookie_and_says_what_failed(
    page: "Page", servers: Cluster
) -> None:
    first, *others = servers.nodes
    key = send_json("POST", _url(first, "perdure/keys"), {"name": "bob", "role": "admin"})["key"]
    page.goto(_url(first, f"ui/#sign-in={key}"))
    leave = page.get_by_role("button", name="Sign out")
    leave.wait_for()
    for node in others:
        if node.process is not None:
            node.kill()
    leave.click()
    page.get_by_role("alert").filter(has_text="could not be revoked").wait_for()
    assert page.context.cookies() == []
