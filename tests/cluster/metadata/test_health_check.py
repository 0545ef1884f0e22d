"""A metadata member doesn't outlive its health check."""

import asyncio
from unittest.mock import patch

from tests.cluster.metadata.simulated_quorum import SimQuorum, run_scenario


def test_bug_in_the_health_check_fails_the_member() -> None:
    async def scenario(quorum: SimQuorum) -> None:
        node, bug = quorum.nodes[0], RuntimeError("a bug")
        service = quorum.processes[node].service
        with patch.object(service, "_check_progress", side_effect=bug):
            assert await asyncio.wait_for(service.failed, 60) is bug
        await quorum.lose_power(node)

    run_scenario(1, scenario)
