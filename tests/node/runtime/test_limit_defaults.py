"""The limits that handlers declare, on a node that has restarted without a new registration."""

import asyncio
import json
from functools import partial
from types import SimpleNamespace

from msgspec.structs import replace
from tests.node.registry.builders import candidate, offers

from perdure.cluster.metadata.file_store import FileMetadata
from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.engine.tables.ruleset import Rule
from perdure.node.registry.catalogue import Defaults
from perdure.node.registry.edits import register
from perdure.node.registry.registry_store import RegistryStore
from perdure.node.ruleset.store import RuleStore
from perdure.node.runtime import limit_defaults
from perdure.storage.disk import OsDisk


def test_startup_completes_an_interrupted_registration(tmp_path, monkeypatch):
    monkeypatch.setattr(limit_defaults, "REGISTER_RETRY_MS", 0)
    offer = offers("Search")
    offer.services[0].handlers["run"].metadata["perdure.limits"] = '{"@embed": {"concurrency": 2}}'

    async def start():
        metadata = FileMetadata(OsDisk(tmp_path))
        registry = RegistryStore(metadata, Defaults())
        await registry.load()
        await registry.change(lambda stored: register(stored, candidate(1, offer)).registry)
        async with asyncio.TaskGroup() as tasks:

            def start_task(name, work):
                tasks.create_task(work, name=name)

            rules = RuleStore(metadata, start_task)
            await rules.open(SystemEntropy())
            limit_defaults.LimitDefaults(registry, rules, SystemClock(), start_task).start()
        return rules.ruleset.rules

    assert asyncio.run(start())["@embed"].concurrency == 2


def test_renamed_pool_has_both_limits_while_nodes_learn_of_it(tmp_path, monkeypatch):
    monkeypatch.setattr(limit_defaults, "SPREAD_MS", 0)

    def declare(number, pool):
        offer = offers("Search")
        limits = json.dumps({pool: {"concurrency": 2}})
        offer.services[0].handlers["run"].metadata["perdure.limits"] = limits
        return lambda stored: register(stored, candidate(number, offer)).registry

    async def deploy():
        metadata, seen = FileMetadata(OsDisk(tmp_path)), []
        registry = RegistryStore(metadata, Defaults())
        rules = RuleStore(metadata, lambda name, work: work.close())
        await registry.load()
        await rules.open(SystemEntropy())
        limits = limit_defaults.LimitDefaults(
            registry, rules, SystemClock(), lambda name, work: work.close()
        )
        limits.start()
        await registry.change(declare(1, "@old"))

        async def announce(name):
            ruleset = rules.ruleset
            seen.append((name, sorted(ruleset.rules), limits.are_in_force(ruleset.version)))

        registry.announce, rules.announce = partial(announce, "code"), partial(announce, "rules")
        await registry.change(declare(2, "@new"))
        assert not limits.are_in_force(rules.ruleset.version - 1)
        return seen

    assert asyncio.run(deploy()) == [
        ("rules", ["@new", "@old"], False),
        ("code", ["@new", "@old"], True),
        ("rules", ["@new"], True),
    ]


def test_new_limit_is_given_time_to_reach_other_nodes(tmp_path):
    async def main():
        metadata, clock = FileMetadata(OsDisk(tmp_path)), SimpleNamespace(now_ms=int, monotonic=int)
        rules = RuleStore(metadata, lambda name, work: work.close())
        await rules.open(SystemEntropy())
        limits = limit_defaults.LimitDefaults(
            RegistryStore(metadata, Defaults()), rules, clock, lambda name, work: work.close()
        )
        limits.start()
        await rules.change(lambda ruleset: replace(ruleset, rules={"@new": Rule(2)}))
        assert not limits.are_in_force(rules.ruleset.version)
        clock.monotonic = lambda: limit_defaults.SPREAD_MS / 1000
        assert limits.are_in_force(rules.ruleset.version)

    asyncio.run(main())
