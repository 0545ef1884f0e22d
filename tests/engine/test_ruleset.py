"""Partitions adopt the cluster's rules by records."""

from tests.engine.engine_harness import EngineHarness, Partition, replayed

from perdure.engine.commands.apply_version import APPLY_VERSION, VERSIONS
from perdure.engine.commands.commands import AdoptRules, RaiseApplyVersion
from perdure.engine.tables.ruleset import Rule, rule_key

ONE, TWO = Rule(concurrency=1), Rule(concurrency=2, version=2)


def begun() -> tuple[EngineHarness, Partition]:
    harness = EngineHarness()
    (partition,) = harness.partitions
    harness.propose(RaiseApplyVersion(APPLY_VERSION, VERSIONS[APPLY_VERSION]), partition)
    return harness, partition


def test_rules_are_the_same_in_memory_and_tables() -> None:
    harness, partition = begun()
    ruleset = partition.store.ruleset
    assert (ruleset.version, ruleset.rules) == (0, {})
    put = ((rule_key("b/*"), ONE), (rule_key("a"), ONE))
    harness.propose(AdoptRules(3, put, ()), partition)
    assert (ruleset.version, list(ruleset.rules)) == (3, ["a", "b/*"])
    harness.propose(
        AdoptRules(4, ((rule_key("a"), TWO),), (rule_key("b/*"), "rule:gone")), partition
    )
    before = ruleset.version, ruleset.rules, ruleset.rows
    assert before[:2] == (4, {"a": TWO})
    partition.flush()
    partition.store.reload()
    assert (ruleset.version, ruleset.rules, ruleset.rows) == before
    assert replayed(partition, flush_every=1).tables() == partition.tables()
    partition.store.reset()  # the tables are about to be replaced
    assert (ruleset.version, ruleset.rules) == (0, {})


def test_older_version_changes_nothing() -> None:
    harness, partition = begun()
    harness.propose(AdoptRules(3, ((rule_key("a"), TWO),), ()), partition)
    tables = partition.tables()
    for version in (2, 3):
        harness.propose(AdoptRules(version, ((rule_key("a"), ONE),), ()), partition)
        assert partition.store.ruleset.rules == {"a": TWO}
    changed = {key for key, row in partition.tables().items() if tables.get(key) != row}
    assert len(changed) == 1, "only the applied LSN has changed"
