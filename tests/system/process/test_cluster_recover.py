"""``perdure cluster recover`` on real processes, while clients keep incrementing counters."""

import asyncio
import json
import re
import shutil
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.cluster.metadata.backends import EtcdServer
from tests.storage.s3_bucket import CREDENTIALS, make_bucket, moto_server
from tests.support.calls import request
from tests.support.cluster import Cluster, ClusterNode
from tests.support.polling import until
from tests.system.process.counters import (
    KEYS,
    SECONDS,
    Counters,
    check_tables_agree,
    run_on,
    succeed,
    under_load,
)
from tests.system.process.two_zones import TwoZones

pytestmark = pytest.mark.long


class _FourNodes(Cluster):
    """Three members, and n4, which has joined them. Every node has all tables."""

    def __init__(self, folder: Path, settings: dict[str, str]) -> None:
        settings = settings | {"PERDURE_CLUSTER__PARTITION_REPLICAS": "4"}
        super().__init__(folder, settings, node_count=4, partition_count=3)

    async def wait_healthy(self, timeout_seconds: float = SECONDS) -> float:
        seconds = sum([await node.wait_healthy(timeout_seconds) for node in self.nodes])
        await succeed(self.nodes[0], "cluster wait")
        return seconds


async def _bring_back(survivor: ClusterNode, lost: list[ClusterNode]) -> None:
    for node in lost:
        node.close()
        shutil.rmtree(node.data)
        node.start()
    for node in lost:
        await node.wait_healthy(SECONDS)
    for node in lost:
        await succeed(survivor, f"nodes replace {node.node_name} --yes")
    assert len((await succeed(survivor, "cluster voters"))["voters"]) == 3


async def _lose_two_of_three(folder: Path) -> None:
    cluster = Cluster(folder)
    n1, n2, n3 = cluster.nodes
    async with under_load(folder, cluster, n3) as ledger:
        n2.kill()
        await ledger.wait_progress()  # n3 now has a copy of everything that is acknowledged
        code, _, messages = await run_on(
            n3, "cluster recover --lost n1,n2 --yes --accept-data-loss"
        )
        assert code == 1 and "'n1' is not dead" in messages, messages
        n1.kill()
        n3.terminate(SECONDS)
        n3.environment = {**n3.environment, "PERDURE_ADMIN__ACCESS": "closed"}
        n3.start()  # and waits for the metadata, without an admin API

        plan = await succeed(n3, "cluster recover --lost n1,n2 --dry-run")
        assert plan["partitions_at_risk"] == list(range(cluster.partition_count))
        code, _, messages = await run_on(n3, "cluster recover --lost n1,n2 --yes")
        assert (
            code == 1 and "that time may be lost" in messages and "--accept-data-loss" in messages
        )
        done = await succeed(n3, "cluster recover --lost n1,n2 --yes --accept-data-loss")
        assert (done["removed"], done["replication"]) == (["n1", "n2"], 1)
        await ledger.wait_progress()
        assert (await succeed(n3, "cluster recover --lost n1,n2"))["removed"] == []
        audit = json.dumps(await succeed(n3, "audit show"))
        assert all(each in audit for each in ("recover_metadata", "recover_cluster", "lost=n1,n2"))

        n1.start()  # its disk wasn't lost after all
        await n1.wait_logged("[MEMB0002] n1 was removed", SECONDS)
        await _bring_back(n3, [n1, n2])


async def _lose_one_of_two_zones(folder: Path) -> None:
    cluster = TwoZones(folder)
    n1, n2, n3, n4 = cluster.nodes
    async with under_load(folder, cluster, n4) as ledger:
        for node in (n1, n2):  # their metadata members keep running
            node.signal(signal.SIGSTOP)
        done = await succeed(n4, "cluster recover --lost n1,n2 --yes")
        assert (done["voter"], done["partitions_at_risk"]) == ("n3", [])
        await ledger.wait_progress()
        for node in (n1, n2):
            node.signal(signal.SIGCONT)
        for node in (n1, n2):
            await node.wait_logged("[MEMB0002]", SECONDS)
        await _bring_back(n3, [n1, n2])
        await cluster.wait_in_two_zones()


async def _move_logs_off(dead: ClusterNode, via: ClusterNode) -> None:
    async def seal() -> list[int]:
        rows = (await request(via.admin_port, "GET", "/perdure/partitions")).json()["partitions"]
        left = [row["partition"] for row in rows if dead.node_name in row["nodeset"]]
        await asyncio.gather(*(run_on(via, f"log seal {number} --yes") for number in left))
        return left

    await until(seal, lambda left: not left, timeout=SECONDS)


async def _lose_acknowledged_calls(cluster: _FourNodes, ledger: Counters, stored: list[int]) -> str:
    """Recovers n3 and n4, which were down when the last calls ran. Returns the messages."""
    n1, n2, n3, n4 = cluster.nodes
    n4.kill()  # before n3, so that their tables differ
    await _move_logs_off(n4, via=n1)
    await ledger.wait_progress()
    await asyncio.to_thread(n3.terminate)  # its tables cover the records that n4 has missed
    await ledger.wait_progress()
    ledger.stop()
    for node in (n1, n2):
        node.kill()
    for node in (n3, n4):
        node.start()

    async def plan() -> int:
        return (await run_on(n4, "cluster recover --lost n1,n2 --dry-run"))[0]

    await until(plan, lambda code: code == 0, details=n4.log_tail, timeout=SECONDS)
    code, _, messages = await run_on(n4, "cluster recover --lost n1,n2 --yes")
    assert code == 1 and "partitions 0, 1, 2" in messages and "that time may be lost" in messages
    # Continuous backup has usually saved some of the lost calls.
    command = "cluster recover --lost n1,n2 --yes --accept-data-loss --ignore-snapshots"
    code, _, messages = await run_on(n4, command)
    assert code == 0, messages

    kept = await _increment_counters(n4)
    assert all(
        low < value <= high
        for low, value, high in zip(stored, kept, ledger.acknowledged, strict=True)
    ), (stored, kept, ledger.acknowledged)
    ledger.node, ledger.acknowledged = n3, kept
    ledger.start()
    await ledger.wait_progress()
    await check_tables_agree(n4, ["n3", "n4"])
    return messages


async def _increment_counters(node: ClusterNode) -> list[int]:
    responses = [
        await request(node.ingress_port, "POST", f"/Counter/{key}/add") for key in range(KEYS)
    ]
    return [response.json() for response in responses]


async def _replace_beyond_the_log(via: ClusterNode, lost: list[ClusterNode]) -> None:
    """Replaces two of three disks while the metadata works. The log then needs a recovery."""
    for node in lost:
        node.kill()
        shutil.rmtree(node.data)
    for node in lost:
        node.start()
    name = lost[0].node_name

    async def plan() -> str:
        return str(await succeed(via, f"nodes replace {name} --dry-run"))

    await until(plan, lambda text: "may exist only on" in text, timeout=SECONDS)
    commands = (f"nodes replace {node.node_name} --yes --accept-data-loss" for node in lost)
    replacing = [asyncio.create_task(succeed(via, each)) for each in commands]
    await until(plan, lambda text: "`perdure cluster recover`" in text, timeout=SECONDS)
    # Until the other node has rejoined or is being replaced, it counts as a survivor that is down.
    dry_run = "cluster recover --dry-run"
    await until(lambda: run_on(via, dry_run), lambda done: done[0] == 0, timeout=SECONDS)
    code, _, messages = await run_on(via, "cluster recover --yes")
    assert code == 1 and "that time may be lost" in messages, messages
    await succeed(via, "cluster recover --yes --accept-data-loss")
    await asyncio.gather(*replacing)


async def _recover_with_loss(folder: Path, settings: dict[str, str]) -> None:
    cluster = _FourNodes(folder, settings)
    n1, _, n3, n4 = cluster.nodes
    async with under_load(folder, cluster, n1) as ledger:
        stored = list(ledger.acknowledged)
        await _create_set(n1)
        messages = await _lose_acknowledged_calls(cluster, ledger, stored)
        await _create_set(n4)
        await succeed(n4, "snapshots verify")
        assert (await succeed(n4, "snapshots list"))["sets"][0]["generation"] == 2

        shutil.rmtree(n1.data)
        if members := re.search("--set cluster.members=(.*?)`", messages):
            n1.environment["PERDURE_CLUSTER__MEMBERS"] = members[1]
        assert bool(members) != ("PERDURE_ETCD__ENDPOINTS" in settings)
        n1.start()
        await succeed(n4, "nodes replace n1 --yes")
        await succeed(n4, "cluster wait")
        if members:
            await succeed(n4, "cluster voters n3")

        ledger.stop()  # so that nothing is lost this time
        await check_tables_agree(n3, ["n1", "n3", "n4"])
        await _replace_beyond_the_log(n3, [n1, n4])
        ledger.start()
        await check_tables_agree(n3, ["n1", "n3", "n4"])


@pytest.mark.parametrize("metadata", ["voters", *["etcd"] * bool(shutil.which("etcd"))])
def test_survivors_agree_after_an_accepted_loss(tmp_path: Path, metadata: str) -> None:
    with ExitStack() as stack:
        url = stack.enter_context(moto_server())
        settings = {
            "PERDURE_SNAPSHOTS__DESTINATION": f"s3://{make_bucket(url).bucket}/perdure",
            "PERDURE_SNAPSHOTS__ENDPOINT_URL": url,
            "PERDURE_SNAPSHOTS__PATH_STYLE": "true",
            **CREDENTIALS,
        }
        if metadata == "etcd":
            etcd = EtcdServer(tmp_path)
            etcd.start()
            stack.callback(etcd.stop)
            settings |= {
                "PERDURE_ETCD__ENDPOINTS": etcd.endpoint,
                "PERDURE_CLUSTER__MEMBERS": "none",
            }
        asyncio.run(_recover_with_loss(tmp_path, settings))


async def _recover_behind_the_backup(folder: Path) -> None:
    settings = {"PERDURE_SNAPSHOTS__DESTINATION": (folder / "bucket").as_uri()}
    cluster = Cluster(folder, settings)
    n1, n2, n3 = cluster.nodes
    async with under_load(folder, cluster, n1) as ledger:
        await asyncio.to_thread(n3.terminate, SECONDS)
        await ledger.wait_progress()
        ledger.stop()
        newer = await _create_set(n1)
        for node in (n1, n2):
            node.kill()
        n3.start()

        command = "cluster recover --lost n1,n2 --yes --accept-data-loss"
        code, _, messages = await run_on(n3, command)
        assert code == 1 and newer in messages and "A restore loses less" in messages, messages
        assert newer in (await succeed(n3, f"{command} --dry-run"))["snapshot_warning"]
        await succeed(n3, f"{command} --ignore-snapshots")
        recovered = await _create_set(n3)
        sets = (await succeed(n3, "snapshots list"))["sets"]
        generations = {row["name"]: row["generation"] for row in sets}
        assert (generations[newer], generations[recovered]) == (1, 2)
        ledger.node, ledger.acknowledged = n3, await _increment_counters(n3)
        ledger.start()


async def _create_set(node: ClusterNode) -> str:
    """Returns the name of a new set. A scheduled set may be in the way at first."""

    async def create() -> tuple:
        return await run_on(node, "snapshots create")

    return (await until(create, lambda result: result[0] == 0, timeout=SECONDS))[1]["name"]


def test_recovery_recommends_a_newer_set_and_leaves_it_intact(tmp_path: Path) -> None:
    asyncio.run(_recover_behind_the_backup(tmp_path))


def test_last_of_three_nodes_recovers_with_api_keys_on(tmp_path: Path) -> None:
    asyncio.run(_lose_two_of_three(tmp_path))


def test_running_zone_recovers_from_the_loss_of_the_majority_without_loss(tmp_path: Path) -> None:
    asyncio.run(_lose_one_of_two_zones(tmp_path))
