"""Four nodes in two zones lose one zone, continue in the other, and get the first one back.

Zone a has two of the three metadata members. The lost zone first returns with its old disks, and
must be refused. Then it is wiped and joins again.
"""

import asyncio
import shutil
import signal
import sys
from pathlib import Path

import pytest
from tests.support.calls import request
from tests.support.child_process import ManagedProcess, wait_listening
from tests.support.cluster import ClusterNode
from tests.support.polling import until
from tests.system.process.commands import perdure, perdure_here
from tests.system.process.two_zones import COUNTER_PROGRAM, SECONDS, TwoZones

pytestmark = pytest.mark.long

_KEYS = 16


async def _add_to_all(node: ClusterNode, round_number: int) -> None:
    """Increments each counter once. The result shows whether an earlier increment was lost."""

    async def add(key: int) -> None:
        headers = {"idempotency-key": f"{round_number}"}
        response = await until(
            lambda: request(node.ingress_port, "POST", f"/Counter/{key}/add", headers=headers),
            lambda response: response.status == 200,
            details=node.log_tail,
            timeout=SECONDS,
        )
        assert response.json() == round_number

    await asyncio.gather(*map(add, range(_KEYS)))


async def _play(cluster: TwoZones, service: ManagedProcess, lost_zone: str, zone: str) -> None:
    lost, left = cluster.zones[lost_zone], cluster.zones[zone]
    service.start()
    cluster.start()
    await wait_listening(service, cluster.service_port)
    await cluster.wait_in_two_zones()
    await lost[0].register(cluster.service_port)
    await _add_to_all(lost[0], 1)
    command = ("cluster", "continue-in-zone", zone, "--yes")
    code, output = await asyncio.to_thread(perdure, left[0], *command)
    assert code != 0 and "is not dead" in str(output), output

    await _add_to_all(lost[1], 2)
    for node in lost:
        node.signal(signal.SIGSTOP)
    if lost_zone == "a":
        for node in cluster.nodes:
            node.kill()
        code, output = await asyncio.to_thread(perdure_here, left[0], *command, "--offline")
        assert code == 0, output
        # The old majority runs again before the zone has restarted, and can't reach it.
        for node in lost:
            node.log_path.write_text("")
            node.start()
        await lost[0].wait_logged("membership.joined", SECONDS)
        left[0].start()
        await left[0].wait_healthy(SECONDS)
        left[1].start()
    else:
        await until(
            lambda: asyncio.to_thread(perdure, left[0], *command),
            lambda result: result[0] == 0,
            timeout=SECONDS,
        )
    await cluster.wait_led(left, SECONDS)
    await _add_to_all(left[1], 3)

    for node in lost:  # they are still running, and find out from the other zone
        if lost_zone == "b":
            node.signal(signal.SIGCONT)
        await node.wait_logged("[MEMB0002]", SECONDS)
        node.close()
    for node in lost:
        node.log_path.write_text("")
        node.start()
    for node in lost:
        await node.wait_logged("was removed from the cluster", SECONDS)
        node.close()
        shutil.rmtree(node.data)
    await _add_to_all(left[0], 4)
    for node in lost:
        node.start()
    await cluster.wait_in_two_zones()
    await _add_to_all(lost[0], 5)


@pytest.mark.parametrize(("lost", "left"), [("b", "a"), ("a", "b")])
def test_cluster_continues_in_one_of_two_zones(tmp_path: Path, lost: str, left: str) -> None:
    cluster = TwoZones(tmp_path)
    (tmp_path / "counter.py").write_text(COUNTER_PROGRAM)
    program, port = str(tmp_path / "counter.py"), str(cluster.service_port)
    arguments = [sys.executable, "-m", "perdure", "run", program, "--port", port]
    service = ManagedProcess("service", arguments, tmp_path / "service.log", {})
    try:
        asyncio.run(_play(cluster, service, lost, left))
    finally:
        cluster.close()
        service.close()
