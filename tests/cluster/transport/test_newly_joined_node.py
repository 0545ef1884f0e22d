"""A node that has just joined, and isn't in the member lists of the others yet."""

import asyncio

import pytest
from tests.cluster.transport.fabric_harness import FabricHarness, on_sim, peer

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.transport.handshake import FABRIC_HANG_UP_GRACE_MS
from perdure.cluster.transport.interface import PeerAddress
from perdure.core.errors import NotAuthenticated
from perdure.core.limits import FABRIC_REJECTED_ACTIVE_MS

TWO = NodeId(2)


def test_refusals_of_a_new_member_are_logged_only_if_they_last(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.start(peer(1)), await harness.start(peer(2))
        one.fabric.set_directory({NodeId(1): one.peer_address})
        two.fabric.set_directory({NodeId(1): one.peer_address, TWO: two.peer_address})
        with caplog.at_level("WARNING", logger="perdure"):
            await asyncio.sleep(4)
            assert one.fabric.statistics().rejected_in > 1
            assert caplog.records == []
            await asyncio.sleep(8)
        logged = [record.getMessage() for record in caplog.records]
        assert sorted(logged) == ["fabric.hello.refused", "fabric.peer.refused"]
        two.fabric.set_directory({TWO: two.peer_address})
        await asyncio.sleep(FABRIC_REJECTED_ACTIVE_MS / 1000 + 3)
        two.fabric.set_directory({NodeId(1): one.peer_address, TWO: two.peer_address})
        with caplog.at_level("WARNING", logger="perdure"):
            await asyncio.sleep(4)
        assert len(caplog.records) == 2  # logged again as a new refusal

    on_sim(check)


@pytest.mark.parametrize("has_joined", [False, True])
def test_node_that_waits_for_the_metadata_causes_no_warnings_at_first(
    caplog: pytest.LogCaptureFixture, has_joined: bool
) -> None:
    async def check(harness: FabricHarness) -> None:
        one, starting = await harness.start(peer(1)), harness.make(peer(2 if has_joined else 0))
        address = PeerAddress(address=await starting.fabric.listen())
        one.fabric.set_directory({NodeId(1): one.peer_address, TWO: address})
        with caplog.at_level("WARNING", logger="perdure"):
            await asyncio.sleep(FABRIC_HANG_UP_GRACE_MS / 1000 - 1)
            assert caplog.records == []
            await asyncio.sleep(5)
        (lasting,) = one.fabric.statistics().refusals
        assert "still starting" in lasting.reason

    on_sim(check)


def test_node_that_hangs_up_while_it_starts_is_no_refusal() -> None:
    async def check(harness: FabricHarness) -> None:
        fabric = (await harness.start(peer(1))).fabric
        hung_up = NotAuthenticated("TLS failed (the client closed the connection): check secrets")
        for _ in range(FABRIC_HANG_UP_GRACE_MS // 2000):
            fabric.reject("10.0.0.2:999", hung_up)
            assert fabric.statistics().refusals == ()
            await asyncio.sleep(2)
        fabric.reject("10.0.0.2:999", hung_up)
        (lasting,) = fabric.statistics().refusals
        assert lasting.times == FABRIC_HANG_UP_GRACE_MS // 2000 + 1
        fabric.reject("10.0.0.3:999", NotAuthenticated("TLS failed (TLSV1_ALERT_UNKNOWN_CA)"))
        assert len(fabric.statistics().refusals) == 2

    on_sim(check)
