"""The limits that handlers declare, on a node that has restarted without a new registration."""

import asyncio

from tests.node.registry.builders import candidate, offers

from perdure.cluster.metadata.file_store import FileMetadata
from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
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
