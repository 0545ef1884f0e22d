"""``perdure cluster copies``, and the option that shrinks a cluster without it."""

import pytest
from tests.cli.fake_admin_server import FakeAdminServer
from tests.cli.terminal import Terminal

from perdure.cli.operations import node_changes

_AT = "/perdure/cluster/copies"


def test_numbers_are_sent_until_they_are_stored(
    terminal: Terminal, admin: FakeAdminServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_changes, "_POLL_S", 0)
    admin.documents = {
        ("GET", f"{_AT}?log=3"): (200, {"steps": ["set"]}),
        ("PATCH", f"{_AT}?log=3"): (200, {"steps": ["set"], "waiting_for": ["the logs"]}),
        ("GET", _AT): (200, {"tolerated_failures": 1, "warnings": ["few voters"], "is_done": True}),
    }
    done = terminal.type("cluster", "copies", "--log", "3", "--yes", "--admin-url", admin.url)
    assert (done.code, admin.requests) == (0, [*admin.documents]), done.err
    assert "Waiting for the logs" in done.err and "few voters" in done.err
    assert "machines that may fail" in done.out


def test_accept_no_spare_is_sent_with_each_request(terminal: Terminal, admin: FakeAdminServer):
    removal = "/perdure/nodes/n4/removal?accept_no_spare=true"
    admin.documents = {
        ("GET", "/perdure/nodes"): (200, {"nodes": []}),
        ("PATCH", "/perdure/nodes/n4/drain?accept_no_spare=true"): (200, {}),
        ("GET", removal): (200, {"steps": ["drain"], "disks": ["04"]}),
        ("PATCH", f"{removal}&disks=04&accept_data_loss=false"): (200, {"is_done": True}),
    }
    for command in (("drain", "n4"), ("remove", "n4", "--drain", "--yes")):
        done = terminal.type("nodes", *command, "--accept-no-spare", "--admin-url", admin.url)
        assert done.code == 0, done.err
    assert admin.requests == [*admin.documents]
