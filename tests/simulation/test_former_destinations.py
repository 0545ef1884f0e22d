"""An erasure waits for every destination that the node has used, and touches only its own."""

import json

import pytest
from tests.simulation.harness.backup.bank import Account
from tests.simulation.harness.backup.destination import Destination
from tests.simulation.harness.backup.restarts import KEYS, Restarts

from perdure import TerminalError

pytestmark = pytest.mark.slow

SECRET = "<secret-1>"
PATH = "/perdure/erasure"
NONE = {"destination": None, "is_turned_off": True}
OTHER = {"destination": "s3://other/backup"}


@pytest.fixture
def world(tmp_path):
    world = Restarts(tmp_path)
    with world.simulated():
        with world.node() as node:
            node.do(node.process.client.call(Account("ada").book, SECRET))
            node.wait(5)
            node.stop()
        yield world


def erase(node):
    node.do(node.process.client.erase(objects=[Account("ada")], compact=True))


def read_status(node):
    """Returns what is still pending after a while, and the former destinations."""
    node.wait(40)
    status = json.loads(node.do(node.process.admin.request("GET", PATH, b"", {})))
    return list(status["pending"]), status["former_destinations"]


def forget(node, url):
    body, headers = json.dumps({"url": url}).encode(), {"content-type": "application/json"}
    node.do(node.process.admin.request("POST", f"{PATH}/forget-destination", body, headers))


def move(world):
    """Connects the node to an empty store, and returns the old one and its URL."""
    old, world.destination = world.destination, Destination(KEYS)
    return old, world._config.snapshots.destination


@pytest.mark.parametrize("settings", [NONE, OTHER], ids=["none", "other"])
def test_erasure_completes_once_the_node_has_returned(world, settings):
    old, url = move(world)
    with world.node(**settings) as node:
        erase(node)
        assert read_status(node) == (["snapshots"], [url])
        node.stop()
    world.destination = old
    with world.node() as node:
        assert read_status(node) == ([], [])
    assert not old.search(SECRET)


def test_erasure_completes_once_the_operator_has_deleted_the_old_backup(world):
    _, url = move(world)
    with world.node(**OTHER) as node:
        node.wait(5)
        erase(node)
        for wrong, hint in ((OTHER["destination"], "still"), ("s3://typo", url)):
            with pytest.raises(TerminalError, match=hint):
                forget(node, wrong)
        assert read_status(node) == (["snapshots"], [url])
        forget(node, f"{url}/")
        assert read_status(node) == ([], [])
    assert not world.destination.search(SECRET)


def test_completed_erasure_stays_complete_for_a_node_that_did_not_see_it(world):
    with world.node() as node:
        erase(node)
        assert read_status(node) == ([], [])
    for settings in (OTHER, NONE):
        move(world)
        (world.disk / "node" / "SCRUBBED").unlink()
        with world.node(**settings) as node:
            assert read_status(node) == ([], [])


def test_destination_that_was_never_reached_does_not_count(world):
    old, _ = move(world)
    with world.node(hanging_writes=("",), **OTHER) as node:
        node.wait()
    world.destination = old
    with world.node() as node:
        erase(node)
        assert read_status(node) == ([], [])
