"""The page of sources."""

import socket

import pytest
from tests.system.ui.conftest import Visitor
from tests.system.ui.running_shop import RunningShop

pytestmark = pytest.mark.slow


def test_topic_is_subscribed_to(visitor: Visitor, running: RunningShop) -> None:
    """The broker is a port of this test, which never answers."""
    page = visitor.open("sources")
    with socket.create_server(("127.0.0.1", 0)) as broker:
        page.get_by_role("button", name="New Kafka cluster").click()
        page.get_by_label("Name").fill("main")
        page.get_by_label("Brokers").fill(f"127.0.0.1:{broker.getsockname()[1]}")
        page.get_by_role("button", name="Save").click()
        page.get_by_role("button", name="New subscription").click()
        page.get_by_label("Topic").fill("movements")
        page.get_by_label("Target").fill("Reports/note")
        page.get_by_role("button", name="Save").click()
        row = page.get_by_role("table", name="Subscriptions").get_by_role("row")
        row = row.filter(has_text="main/movements")
        row.get_by_role("button", name="Pause").click()
        row.get_by_text("it was paused").last.wait_for()  # the first one is for phones
        row.get_by_role("button", name="Remove").click()
        page.get_by_role("dialog").get_by_role("button", name="Remove").click()
        row.wait_for(state="detached")
        clusters = page.get_by_role("table", name="Kafka clusters and databases")
        clusters.get_by_role("button", name="Remove").click()
        page.get_by_role("dialog").get_by_role("button", name="Remove").click()
        clusters.wait_for(state="detached")
