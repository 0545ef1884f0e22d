"""Roll back returns all calls to the last good version, or says why it can't."""

import asyncio
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest
from tests.sdk.connected_processes import Server, connected
from tests.support.checkout import buy, send_orders, write_checkout
from tests.support.cluster import Cluster
from tests.support.command_line import run_perdure
from tests.support.polling import wait_for
from tests.system.ui.conftest import PICTURES, Visitor

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def cluster(chromium, tmp_path_factory):
    """Three nodes. They start before the browser, whose driver has an event loop."""
    with closing(Cluster(tmp_path_factory.mktemp("cluster"))) as cluster:
        cluster.start()
        asyncio.run(cluster.wait_healthy())
        yield cluster


def press_roll_back(browser, node):
    """Confirms the rollback of the failing version, and returns the visitor, banner and dialog."""
    visitor = Visitor({}, browser, SimpleNamespace(url=node.admin_url.rstrip("/")))
    page = visitor.open("")
    banner, dialog = page.get_by_role("region", name="New version"), page.get_by_role("dialog")
    banner.get_by_role("heading", name="New version is failing: Shop/buy").wait_for()
    assert "Before: 0 % of 10 calls" in banner.inner_text()
    assert page.locator(".problems li", has_text="Shop/buy").count() == 0
    page.screenshot(path=PICTURES / "failing-version.png")
    banner.get_by_role("button", name="Roll back").click()
    dialog.get_by_role("button", name="Roll back").click()
    return visitor, banner, dialog


def test_three_nodes_return_to_the_old_workers(cluster, browser, tmp_path):
    with ExitStack() as stack:
        for node in cluster.nodes:
            stack.enter_context(connected(write_checkout(tmp_path, 1), node.ingress_url))
        assert buy(cluster.nodes[0]) == {1}
        bad = write_checkout(tmp_path, 2, "rejects")
        for node in cluster.nodes:
            stack.enter_context(connected(bad, node.ingress_url))
        for node in cluster.nodes:
            send_orders(node, 2)
        visitor, banner, dialog = press_roll_back(browser, cluster.nodes[1])
        dialog.get_by_role("alert").filter(has_text="still has workers").wait_for()
        assert [buy(node) for node in cluster.nodes] == [{1}] * 3
        banner.wait_for(state="detached")
        visitor.close()


@pytest.fixture
def node(tmp_path):
    program = str(write_checkout(tmp_path, 1))
    with closing(Server(tmp_path / "data", program, "--processes", "1", command="up")) as node:
        node.start()
        wait_for(lambda: node.admin("GET", "perdure/workers")["workers"])
        assert buy(node) == {1}
        yield node


def reload_with_fault(node, folder, *options):
    write_checkout(folder, 2, "rejects")
    done = run_perdure("reload", "--admin-url", node.admin_url, *options)
    assert done.returncode == 0, done.stderr
    send_orders(node)


def test_one_node_returns_to_its_standby(browser, node, tmp_path):
    reload_with_fault(node, tmp_path, "--keep", "10m")
    visitor, banner, dialog = press_roll_back(browser, node)
    dialog.get_by_role("alert").filter(has_text="still on disk").wait_for()
    assert buy(node) == {1}
    banner.wait_for(state="detached")
    dialog.get_by_role("button", name="Close").click()
    dialog.wait_for(state="detached")
    visitor.close()


def test_refusal_is_shown_if_the_old_code_is_gone(browser, node, tmp_path):
    reload_with_fault(node, tmp_path)
    visitor, banner, dialog = press_roll_back(browser, node)
    dialog.get_by_role("alert").filter(has_text="the old code is gone").wait_for()
    assert banner.count() == 1
    visitor.faults = [each for each in visitor.faults if "409" not in each]
    visitor.close()
