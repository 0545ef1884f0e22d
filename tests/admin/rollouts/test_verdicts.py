"""A new version is blamed if, and only if, it fails clearly more often than the last good one."""

import random

import pytest
from tests.admin.rollouts.site import BUY, MINUTE_MS, Site

from perdure.admin.problems.failing_versions import failing_version_problems
from perdure.admin.problems.handler_problems import HandlerFindings, handler_problems
from perdure.admin.rollouts.ledger import Ledger, VersionRecord
from perdure.admin.rollouts.rates import HandlerRecord, Tally
from perdure.admin.rollouts.versions import Version
from perdure.node.registry.model import Deployment


@pytest.fixture
def site():
    site = Site()
    site.deploy("v1")
    site.calls(good=50)
    return site


def test_five_failures_across_nodes_are_enough(site):
    site.deploy("v2")
    site.calls(bad=2, node=1)
    site.calls(bad=2, node=2)
    assert site.failing == []
    site.calls(bad=1, node=3)
    (finding,) = site.current.failing
    assert (finding.handler, finding.now, finding.before) == (BUY, Tally(5, 5), Tally(0, 50))
    assert (site.current.version, site.current.previous_version) == ("v2", "v1")


def test_healthy_traffic_hides_nothing(site):
    site.deploy("v2")
    site.calls(good=9_000, handler="Shop/browse")
    site.calls(good=900)
    site.calls(bad=5)
    assert site.failing == [BUY]


@pytest.mark.parametrize("good", [0, 5, 50])
def test_handler_that_failed_as_often_before_stays_quiet(good):
    site = Site()
    for version in ("v1", "v2", "v3"):
        site.deploy(version)
        site.calls(good=good, bad=20)
        assert site.failing == []


def test_handler_without_a_baseline_must_fail_nearly_always(site):
    site.deploy("v2")
    site.calls(good=20, bad=20, handler="Shop/validate")
    site.calls(bad=10, handler="Shop/refund")
    assert site.failing == ["Shop/refund"]


def test_first_version_is_never_blamed(site):
    site.calls(bad=50)
    assert (site.failing, site.current.previous) == ([], None)


def test_failed_fix_is_compared_with_the_last_good_version(site):
    for version, bad in ("v2", 20), ("v3", 3), ("v4", 5):
        site.deploy(version)
        site.calls(bad=bad)
    assert (site.failing, site.current.previous_version) == ([BUY], "v1")


def test_baseline_survives_ten_quiet_deploys(site):
    for number in range(2, 12):
        site.deploy(f"v{number}")
        site.calls(good=number % 2)
        assert site.failing == []
    site.deploy("v12")
    site.calls(bad=5)
    assert (site.failing, site.current.previous_version) == ([BUY], "v11")


def test_previous_version_is_the_fallback_if_nothing_has_had_calls():
    site = Site()
    for version in ("v1", "v2", "v3"):
        site.deploy(version)
    assert site.current.previous_version == "v2"


def test_outage_during_a_deploy_clears_once_calls_succeed(site):
    site.deploy("v2")
    site.calls(bad=500)
    site.now_ms += 60 * MINUTE_MS
    site.calls(good=9)
    assert site.failing == [BUY]
    site.calls(good=1)
    assert site.failing == []
    site.deploy("v3")
    site.calls(bad=5)
    assert (site.failing, site.current.previous_version) == ([BUY], "v2")


def test_later_outage_is_blamed_on_neither_this_version_nor_the_next(site):
    site.deploy("v2")
    site.calls(good=500)
    site.now_ms += 11 * MINUTE_MS
    site.calls(bad=20)
    assert site.failing == []
    site.deploy("v3")
    site.calls(bad=500)
    assert site.failing == []


@pytest.mark.parametrize(("hours", "failing"), [(10, [BUY]), (25, [])])
def test_rare_handler_stays_on_trial_for_a_day(site, hours, failing):
    site.deploy("v2")
    site.calls(bad=1)
    site.now_ms += hours * 60 * MINUTE_MS
    site.calls(bad=5)
    assert site.failing == failing


def test_version_that_is_rolled_back_to_has_no_trial(site):
    site.deploy("v2")
    site.calls(good=50)
    site.deploy("v3")
    site.calls(bad=5)
    site.withdraw("v3")
    site.deploy("v2")
    site.calls(bad=50)
    assert [(each.version, each.failing) for each in site.rollouts] == [("v2", [])]
    site.deploy("v4")
    assert site.current.previous_version == "v2"


@pytest.mark.parametrize("has_left", [True, False])
def test_reinstated_version_starts_afresh(site, has_left):
    site.deploy("v2")
    site.calls(bad=5)
    site.withdraw("v2")
    site.deploy("v1" if has_left else "v2")
    site.withdraw("v2", False)
    site.deploy("v2")
    assert site.failing == []
    site.calls(bad=5)
    assert site.failing == [BUY]


def test_failing_version_is_reported_for_as_long_as_any_node_runs_it(site):
    site.deploy("v2")
    site.calls(bad=5)
    site.deploy("v3", nodes=[1, 2])
    assert [(e.version, len(e.failing)) for e in site.rollouts] == [("v3", 0), ("v2", 1)]
    (problem,) = failing_version_problems(site.rollouts)
    assert problem.advice == "once the version that replaces it has workers, stop this one's"
    site.deploy("v3")
    assert [each.version for each in site.rollouts] == ["v3"]


def test_node_that_a_deploy_has_missed_is_reported_until_it_is_updated(site):
    site.deploy("v2", nodes=[2, 3])
    (problem,) = handler_problems(HandlerFindings(mixed_programs=site.mixed), "node-1")
    assert problem.what.endswith("v1 on node-1; v2 on node-2, node-3")
    site.deploy("v2")
    assert not site.mixed


def test_nodes_without_their_own_workers_are_not_compared(site):
    site.supervisors.remove(1)
    site.deploy("v2", nodes=[2, 3])
    assert not site.mixed


def test_old_image_clears_the_finding_without_a_rollback(site):
    site.deploy("v2")
    site.calls(bad=5)
    site.running = dict.fromkeys(site.running, "v1")
    site.calls()
    assert (site.current.version, site.failing) == ("v2", [])


@pytest.mark.parametrize(("name", "is_new"), [("v1+Shop", False), ("v1+build5", True)])
def test_selection_of_services_is_the_same_version(site, name, is_new):
    site.deploy(name)
    site.calls(bad=5)
    assert (site.current.version, bool(site.failing)) == (name if is_new else "v1", is_new)


def test_http_deployment_is_compared_with_the_one_that_had_its_services():
    site = Site(program="")
    site.deploy("dp_1")
    site.calls(good=10)
    site.deploy("dp_2")
    site.calls(bad=5)
    assert (site.current.program, site.current.previous, site.failing) == ("", "dp_1", [BUY])


def test_baseline_and_finding_survive_restarts(site):
    site.restart()
    site.deploy("v2")
    site.calls(bad=5)
    site.restart()
    assert [each.before for each in site.current.failing] == [Tally(0, 50)]


def test_new_judge_counts_no_call_twice(site):
    site.replace_judge()
    site.calls(good=1)
    assert site.current.now == Tally(0, 51)


def test_steady_traffic_is_rarely_stored(site):
    site.calls(good=500)
    writes = site.metadata.writes
    for _ in range(100):
        site.calls(good=99, bad=1)
    assert site.metadata.writes == writes


@pytest.mark.parametrize("rate", [0.01, 0.05, 0.2, 0.5, 0.9])
def test_chance_rarely_raises_an_alarm(rate):
    draw, alarms = random.Random(1).random, 0
    for _ in range(100):
        usual, record = Tally(sum(draw() < rate for _ in range(500)), 500), HandlerRecord()
        for _ in range(200):
            record.add(Tally(int(draw() < rate), 1), usual, is_on_trial=True)
            if record.is_failing:
                alarms += 1
                break
    assert alarms <= 1


def test_a_version_is_not_compared_with_every_record():
    class Key(str):
        comparisons = 0
        __hash__ = str.__hash__

        def __eq__(self, other):
            Key.comparisons += 1
            return super().__eq__(other)

    deployment = Deployment("dp", "", "", True, 5, 5, 0, {})
    versions = [Version("shop", str(number), [deployment]) for number in range(100)]
    versions[-1].is_preferred = True
    ledger = Ledger([VersionRecord(Key(each.key), 0) for each in versions])
    assert len(ledger.judge({each.key: each for each in versions}, ())) == 1
    assert Key.comparisons < 20 * len(versions)
