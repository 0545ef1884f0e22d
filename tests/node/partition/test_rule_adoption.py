"""A leader brings its partition's rules up to date."""

import msgspec
from tests.engine.engine_harness import EngineHarness
from tests.simulation.harness.environment.loop import SimLoop, run

from perdure.core.errors import PartitionUnavailable
from perdure.engine.commands.commands import AdoptRules
from perdure.engine.tables.ruleset import Rule, RuleRow
from perdure.node.partition.rule_adoption import RULE_SET_RETRY_MS, RuleAdoption
from perdure.node.ruleset.register import Ruleset

ONE, TWO = Rule(concurrency=1), Rule(concurrency=2)


class Scene:
    """A partition, its log, and the rules of its node."""

    def __init__(self) -> None:
        self.harness = EngineHarness()
        self.partition = self.harness.partitions[0]
        self.ruleset = Ruleset()
        self.in_flight: list[AdoptRules] = []
        self.newer: list[int] = []
        self.is_rejecting = False
        self.adoption = self.new_term()

    def new_term(self) -> RuleAdoption:
        return RuleAdoption(self.partition.store, lambda: self, self.propose)

    def propose(self, command: AdoptRules) -> None:
        if self.is_rejecting:
            raise PartitionUnavailable("not now")
        self.in_flight.append(command)

    def report_newer(self, version: int, rows: dict[str, RuleRow]) -> None:
        self.newer.append(version)

    def change(self, **rules: Rule) -> None:
        self.ruleset = msgspec.structs.replace(
            self.ruleset, version=self.ruleset.version + 1, rules=rules
        )
        self.adoption.update()

    def apply_all(self) -> dict[str, Rule]:
        for command in self.in_flight:
            self.harness.propose(command, self.partition)
        self.in_flight.clear()
        return self.partition.store.ruleset.rules


def test_changes_follow_each_other_before_they_are_applied() -> None:
    async def work(_: SimLoop) -> None:
        scene = Scene()
        scene.adoption.start()
        assert scene.in_flight == []  # no record without rules
        scene.change(a=ONE, b=ONE)
        scene.change(b=TWO)  # "a" isn't in the tables yet, and has to go
        scene.adoption.update()
        assert len(scene.in_flight) == 2
        assert scene.apply_all() == {"b": TWO}
        scene.adoption.stop()
        scene.change(c=ONE)
        assert scene.in_flight == []
        scene.adoption = scene.new_term()
        scene.adoption.start()
        assert scene.apply_all() == {"c": ONE}

    run(1, work)


def test_refused_change_is_repeated() -> None:
    async def work(loop: SimLoop) -> None:
        scene = Scene()
        scene.adoption.start()
        scene.is_rejecting = True
        scene.change(a=ONE)
        scene.is_rejecting = False
        await wait(loop)
        assert scene.apply_all() == {"a": ONE}

    run(1, work)


def test_partition_with_a_later_version_is_reported() -> None:
    async def work(_: SimLoop) -> None:
        scene = Scene()
        scene.adoption.start()
        scene.change(a=ONE)
        scene.change(a=TWO)
        scene.apply_all()
        scene.adoption, scene.ruleset = scene.new_term(), Ruleset()
        scene.adoption.start()
        assert (scene.newer, scene.in_flight) == ([2], [])

    run(1, work)


async def wait(loop: SimLoop) -> None:
    waited = loop.create_future()
    loop.call_later(2 * RULE_SET_RETRY_MS / 1000, waited.set_result, None)
    await waited
