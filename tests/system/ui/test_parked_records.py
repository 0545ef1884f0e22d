"""The sources page says why a record was parked, but only to those who may read records."""

from types import SimpleNamespace

import pytest
from tests.admin.api.running_node import RunningNode
from tests.node.sources.memory_source import MemoryBroker, Topic
from tests.support.polling import wait_for
from tests.system.ui.conftest import PICTURES, Visitor

pytestmark = pytest.mark.slow

REASON = "it has no key, but the handler needs one"


@pytest.fixture
def node(chromium, tmp_path):
    """A node whose subscription has parked a record."""
    node, broker = RunningNode(tmp_path), MemoryBroker()
    broker.topics["orders"] = Topic(2)
    broker.append("orders", 1, None)
    node.start()
    node.node.components.runtime._factory.sources.open_source = broker.open_source
    node.admin("POST", "/deployments", {"uri": node.service})
    properties = {"bootstrap.servers": "127.0.0.1:9092"}
    node.admin("POST", "/kafka-clusters", {"name": "main", "properties": properties})
    subscription = {"source": "kafka://main/orders", "sink": "service://Keyed/put"}
    node.admin("POST", "/subscriptions", subscription)
    wait_for(lambda: node.admin("GET", "/perdure/sources").json(), has_parked_record)
    yield node
    node.stop()


def has_parked_record(sources):
    return any(each["parked"] for each in sources["subscriptions"])


def test_reason_needs_the_read_permission(browser, node):
    visitor = Visitor({}, browser, SimpleNamespace(url=node.admin_url.rstrip("/")))
    page = visitor.open("sources")
    page.locator("td", has_text=REASON).wait_for()
    page.screenshot(path=PICTURES / "parked.png")

    key = node.admin("POST", "/perdure/keys", {"name": "guest", "rights": ["look"]}).json()
    page.set_extra_http_headers({"authorization": f"Bearer {key['key']}"})
    page.reload()
    page.locator("td", has_text="1 parked").wait_for()
    assert REASON not in page.locator("main").inner_text()
    assert not [url for url in page.evaluate("window.asked") if url.endswith("/parked")]
    visitor.close()
