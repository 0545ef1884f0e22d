"""A rollback withdraws the newer versions until they are deployed again."""

import pytest
from tests.node.workers.registry_harness import FIRST, Server

from perdure.node.registry.versions import (
    Presence,
    find_former,
    find_serving,
    find_successor,
    host_of,
)
from perdure.node.workers.stand_ins import follow_workers
from perdure.node.workers.withdrawal import choose_replacement, reinstate_redeployed, roll_back


def presence(here=(), elsewhere=()):
    found = Presence()
    found.connected, found.reserve = {*map(host_of, here)}, {*map(host_of, elsewhere)}
    return found


def withdrawn(server):
    versions = server.registry.deployments.values()
    return {each.metadata["perdure.program-version"] for each in versions if each.is_withdrawn}


@pytest.fixture
def rolled_back():
    server = Server()
    good, bad = (server.connect(FIRST, version, "Mail Shop") for version in ("v1", "v2"))
    server.registry = roll_back(server.registry, good.id)
    return server, good, bad


def test_other_nodes_workers_are_preferred_to_a_withdrawn_version(rolled_back):
    server, good, bad = rolled_back
    serving = find_serving(server.registry, presence([bad], [good]))
    assert serving == {"Mail": good.id, "Shop": good.id}


def test_withdrawn_version_serves_as_a_last_resort(rolled_back):
    server, _, bad = rolled_back
    assert find_serving(server.registry, presence([bad]))["Mail"] == bad.id


def test_withdrawn_version_takes_no_overflow(rolled_back):
    server, good, bad = rolled_back
    assert find_former(server.registry, "Mail", presence([good, bad])) == []


def test_invocations_leave_a_withdrawn_version_only_if_their_journals_fit(rolled_back):
    server, good, bad = rolled_back
    arguments = server.registry, bad.id, "Mail", "who", presence([good, bad])
    assert find_successor(*arguments, ()) == good.id
    assert find_successor(*arguments, [good.id]) is None


def test_withdrawn_version_does_not_return_while_the_next_one_rolls_out(rolled_back):
    server, good, bad = rolled_back
    server.connect(FIRST, "v3", "Mail Shop")
    assert find_serving(server.registry, presence([good, bad]))["Mail"] == good.id


def test_settings_follow_a_version_that_is_not_withdrawn():
    server = Server()
    old, good, bad = (server.connect(FIRST, f"v{n}", journal_retention=n) for n in (1, 2, 3))
    registry = roll_back(server.registry, good.id)
    hosts = {host_of(old), host_of(bad)}
    assert follow_workers(registry, hosts, may_fall_back=True).latest["Mail"] == old.id


def test_rollback_leaves_older_versions_and_other_programs_alone():
    server = Server()
    _, good, _ = (server.connect(FIRST, version) for version in ("v0", "v1", "v2"))
    server.connect(FIRST, "other", "Other", program="other")
    server.registry = roll_back(server.registry, good.id)
    assert withdrawn(server) == {"v2"}


def test_older_version_is_withdrawn_if_it_is_the_one_that_serves():
    server = Server()
    reverted, good = (server.connect(FIRST, version) for version in ("v1", "v2"))
    server.registry = roll_back(server.registry, good.id, serving=[reverted.id])
    assert withdrawn(server) == {"v1"}


def test_selections_of_the_same_code_count_as_one_version():
    server = Server()
    whole = server.connect(FIRST, "v1", "Gpu Shop")
    selection = server.connect(FIRST, "v1+Gpu", "Gpu")
    server.connect(FIRST, "v2", "Gpu Shop")
    server.registry = roll_back(server.registry, selection.id)
    server.connect(FIRST, "v2+Gpu", "Gpu")
    assert withdrawn(server) == {"v2", "v2+Gpu"}
    assert server.registry.latest == {"Gpu": selection.id, "Shop": whole.id}


@pytest.mark.parametrize(("cause", "expected"), [("reload", set()), ("start", {"v2"})])
def test_only_a_reload_reinstates_a_version_at_once(rolled_back, cause, expected):
    server, good, bad = rolled_back
    server.connect(FIRST, "v2", "Mail Shop", cause=cause)
    assert withdrawn(server) == expected
    assert server.registry.latest["Mail"] == (good.id if expected else bad.id)


def test_redeployed_version_is_reinstated_once_it_has_replaced_the_others(rolled_back):
    server, good, bad = rolled_back
    both = {host_of(good), host_of(bad)}
    assert reinstate_redeployed(server.registry, [bad.id], both) is server.registry
    server.registry = reinstate_redeployed(server.registry, [bad.id], {host_of(bad)})
    assert withdrawn(server) == set()


def test_supervisor_restores_only_the_target_of_a_rollback():
    server = Server()
    old, good, bad = (server.connect(FIRST, f"v{number}").id for number in range(3))
    assert choose_replacement(server.registry, [bad], [old, good]) == ""
    registry = roll_back(server.registry, good)
    assert choose_replacement(registry, [bad], [old, good]) == good
    assert choose_replacement(registry, [bad], [old]) == ""
