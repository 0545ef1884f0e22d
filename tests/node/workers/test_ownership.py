"""Programs with the same name don't share services or deployments by accident."""

import pytest
from tests.node.workers.registry_harness import FIRST, LOCAL, SECOND, Server

from perdure.access.caller import Caller
from perdure.access.permissions import make_grant
from perdure.core.errors import Conflict
from perdure.node.workers.ownership import OWNER, PROJECT, Claimant


@pytest.mark.parametrize("version", ["1", "2"])
def test_another_key_is_refused(version: str) -> None:
    server = Server()
    deployment = server.connect(FIRST, "1")
    with pytest.raises(Conflict, match="Mail belongs to key/first"):
        server.connect(SECOND, version)
    with pytest.raises(Conflict, match="Mail belongs to key/first"):
        Claimant(SECOND, server.keys.__contains__).check(deployment)


def test_a_known_version_costs_no_write() -> None:
    server = Server()
    server.connect(FIRST, "1", project="shop")
    before = server.registry
    for caller in (FIRST, LOCAL):
        server.connect(caller, "1", project="shop")
    assert server.registry is before


@pytest.mark.parametrize(
    "caller", [LOCAL, Caller("key/second", [make_grant("service", services=["Mail"])])]
)
def test_deployers_and_limited_keys_join_without_becoming_the_owner(caller: Caller) -> None:
    server = Server()
    server.connect(FIRST, "1")
    assert server.connect(caller, "2").metadata[OWNER] == "key/first"


def test_the_next_key_inherits_the_services_of_a_revoked_one() -> None:
    server = Server()
    old = server.connect(FIRST, "1")
    server.keys.remove("first")
    assert server.connect(SECOND, "2").metadata[OWNER] == "key/second"
    assert server.registry.deployments[old.id].metadata[OWNER] == "key/second"


def test_a_remote_worker_joins_a_program_that_the_server_started() -> None:
    server = Server()
    local = server.connect(LOCAL, "1")
    assert server.connect(FIRST, "1").id == local.id
    with pytest.raises(Conflict):
        server.connect(SECOND, "1")


def test_programs_of_0_5_0_keep_their_deployment_and_accept_any_key() -> None:
    server = Server()
    known = server.register_as_0_5_0("1")
    assert server.connect(SECOND, "1") == server.connect(FIRST, "1") == known
    assert server.connect(SECOND, "2") == server.connect(FIRST, "2")
    assert server.connect(FIRST, "3", replaces=True).metadata[OWNER] == "key/first"


@pytest.mark.parametrize("others", ["Bill", "Bill Mail", "Stock"])
def test_the_same_version_with_other_services_is_another_deployment(others: str) -> None:
    server = Server()
    first = server.connect(FIRST, "1", "Mail Stock")
    second = server.connect(FIRST, "1", others)
    assert second.id != first.id and list(second.services) == others.split()
    assert server.connect(FIRST, "1", "Mail Stock") == first
    assert server.connect(FIRST, "1", others) == second


@pytest.mark.parametrize("version", ["1", "2"])
def test_another_project_is_refused(version: str) -> None:
    server = Server()
    known = server.register_as_0_5_0("1")
    assert server.connect(LOCAL, "1", project="shop").id == known.id
    assert server.connect(LOCAL, "1.1").metadata[PROJECT] == "shop"  # a worker of release 0.5.0
    with pytest.raises(Conflict, match="Mail belongs to the project shop"):
        server.connect(LOCAL, version, project="blog")


@pytest.mark.parametrize("replaces", [False, True])
def test_a_project_can_be_renamed(replaces: bool) -> None:
    server = Server()
    server.connect(LOCAL, "1", project="shop")
    renamed = server.connect(LOCAL, "2", project="store", replaces=replaces, is_beside=not replaces)
    assert server.connect(LOCAL, "2", project="store") == renamed
