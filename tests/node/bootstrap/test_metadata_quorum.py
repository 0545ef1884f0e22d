"""The metadata quorum that a node uses at its start, and the storage that it creates."""

import random
from pathlib import Path

import pytest
from tests.cluster.metadata.simulated_quorum import CLUSTER
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.network import SimNetwork
from tests.simulation.harness.environment.ports import SimClock, SimEntropy

from perdure.cluster.metadata.raft.client import MemberUnreachable
from perdure.cluster.metadata.raft.configuration import Quorum, Quorums, decode_quorums
from perdure.cluster.metadata.raft.member_api import Read, Redirect
from perdure.cluster.metadata.raft.member_process import MemberSettings, folder_of
from perdure.cluster.metadata.raft.remote_member import RemoteMember
from perdure.cluster.metadata.raft.state_machine import encode_registers
from perdure.cluster.protocol.message_codec import GUEST, Peer
from perdure.cluster.transport.fabric import Fabric
from perdure.cluster.transport.interface import Respond
from perdure.cluster.transport.network import Network
from perdure.core.errors import MetadataForked
from perdure.core.task_supervisor import Supervisor
from perdure.node.bootstrap.bootstrap_messages import CurrentQuorum, GetCurrentQuorum
from perdure.node.bootstrap.metadata_quorum import MetadataMember
from perdure.node.bootstrap.quorum_file import read_quorums, write_quorums
from perdure.storage.data_directory import Marker, write_marker
from perdure.storage.disk import OsDisk

FINGERPRINT = "ab" * 16
SEEDS = {"n1": "n1:1", "n2": "n2:1", "n3": "n3:1"}
RESTORED = Quorums(Quorum(1_000, FINGERPRINT, {"n1": "n1:1"}, {1: "s"}, {1: "d"}, 5))
MARKER = Marker(
    format=1,
    cluster="shop",
    fingerprint=FINGERPRINT,
    node_id=3,
    node="n3",
    storage_uuid="33" * 16,
    generation=7,
)


def _no_network() -> Network:
    raise AssertionError("only a port check needs the network of the member")


def make_settings(folder: str, members: object) -> MemberSettings:
    raise AssertionError("no member process must be started")


def no_fabric() -> Fabric:
    raise AssertionError("no other node must be asked")


def make_fabric(address: str, network: SimNetwork, supervisor: Supervisor) -> Fabric:
    entropy = SimEntropy(network.dice)
    return Fabric(
        me=Peer(GUEST, 0, entropy.bits(60), b""),
        cluster=CLUSTER,
        network=network.host_network(address),
        entropy=entropy,
        supervisor=supervisor,
    )


def start_with(folder: Path, *others: CurrentQuorum, has_run: bool = True) -> Quorums:
    """Returns the quorum that n3 uses after it has asked the others, which give these responses."""
    disk = OsDisk(folder)
    if has_run:
        write_marker(disk, MARKER)

    async def main(loop: SimLoop) -> None:
        dice = random.Random(1)
        network, entropy, supervisor = SimNetwork(dice), SimEntropy(dice), Supervisor()

        fabrics = [make_fabric("n3:1", network, supervisor)]
        for address, present in zip(SEEDS.values(), others, strict=False):

            def respond_with(
                _: Peer,
                request: GetCurrentQuorum,
                respond: Respond,
                present: CurrentQuorum = present,
            ) -> None:
                respond(present)

            fabric = make_fabric(address, network, supervisor)
            fabric.serve(GetCurrentQuorum, respond_with, guests=True)
            await fabric.listen()
            fabrics.append(fabric)
        clock = SimClock(loop)
        member = MetadataMember(
            "n3",
            disk,
            folder,
            SEEDS,
            make_settings,
            clock,
            entropy,
            supervisor,
            lambda: fabrics[0],
            _no_network,
        )
        try:
            await member.adopt_restored_quorum(_find_none_fenced)
        finally:
            for fabric in fabrics:
                await fabric.aclose()
            await supervisor.aclose()
        assert member.quorums == read_quorums(disk)

    run(1, main)
    return read_quorums(disk)


def test_starting_node_adopts_restored_quorum(tmp_path: Path) -> None:
    assert start_with(tmp_path) == Quorums()
    assert start_with(tmp_path, CurrentQuorum(FINGERPRINT, Quorums(), True)) == Quorums()
    restored = CurrentQuorum(FINGERPRINT, RESTORED, True)
    assert start_with(tmp_path, restored, restored) == RESTORED
    assert start_with(tmp_path) == RESTORED


def test_unconfirmed_and_foreign_quorums_are_ignored(tmp_path: Path) -> None:
    uncertain = CurrentQuorum(FINGERPRINT, RESTORED, False)
    stranger = CurrentQuorum("cd" * 16, RESTORED, True)
    assert start_with(tmp_path, uncertain, stranger) == Quorums()


def test_new_node_keeps_first_quorum(tmp_path: Path) -> None:
    restored = CurrentQuorum(FINGERPRINT, RESTORED, True)
    assert start_with(tmp_path, restored, has_run=False) == Quorums()


def test_nodes_with_different_metadata_histories_end_start(tmp_path: Path) -> None:
    before, restored = (CurrentQuorum(FINGERPRINT, at, True) for at in (Quorums(), RESTORED))
    with pytest.raises(MetadataForked, match="n2 is from before the last restore"):
        start_with(tmp_path, restored, before)
    assert start_with(tmp_path, restored) == RESTORED
    with pytest.raises(MetadataForked, match="n1 is from before the last restore"):
        start_with(tmp_path, before)


def test_members_are_found_at_new_addresses(tmp_path: Path) -> None:
    """All machines have new addresses: ``cluster.members`` has them, the register doesn't."""
    disk = OsDisk(tmp_path)
    write_marker(disk, MARKER)
    old = {"n1": "old1:1", "n2": "old2:1", "n3": "old3:1"}
    storages = {1: "aa" * 16, 2: "bb" * 16, 3: "cc" * 16}
    write_quorums(disk, Quorums(Quorum(3, FINGERPRINT, old, storages, storages)))

    async def main(loop: SimLoop) -> None:
        dice = random.Random(1)
        network, entropy, supervisor = SimNetwork(dice), SimEntropy(dice), Supervisor()
        fabrics = [make_fabric(at, network, supervisor) for at in (*SEEDS.values(), "n3:1")]
        clusters = (FINGERPRINT, "cd" * 16)  # the second node belongs to another cluster
        for fabric, cluster in zip(fabrics, clusters, strict=False):

            def respond_with(
                _: Peer, request: GetCurrentQuorum, respond: Respond, cluster: str = cluster
            ) -> None:
                respond(CurrentQuorum(cluster, Quorums(), True))

            fabric.serve(GetCurrentQuorum, respond_with, guests=True)
            await fabric.listen()
        clock = SimClock(loop)
        member = MetadataMember(
            "n3",
            disk,
            tmp_path,
            SEEDS,
            make_settings,
            clock,
            entropy,
            supervisor,
            lambda: fabrics[-1],
            _no_network,
        )
        member.open_registers()
        try:
            await member._catch_up()
        finally:
            for fabric in fabrics:
                await fabric.aclose()
            await supervisor.aclose()
        assert member._latest_addresses(old) == {**old, "n1": SEEDS["n1"]}

    run(1, main)


def test_node_without_member_redirects_to_current_quorum(tmp_path: Path) -> None:
    async def main(loop: SimLoop) -> None:
        dice = random.Random(2)
        network, supervisor = SimNetwork(dice), Supervisor()
        here, client = (make_fabric(at, network, supervisor) for at in ("n3:1", "n4:1"))
        clock, entropy = SimClock(loop), SimEntropy(dice)
        member = MetadataMember(
            "n3",
            OsDisk(tmp_path),
            tmp_path,
            SEEDS,
            make_settings,
            clock,
            entropy,
            supervisor,
            lambda: here,
            _no_network,
        )
        member.serve(here)
        await here.listen()
        remote = RemoteMember(lambda: client, "n3:1")
        with pytest.raises(MemberUnreachable, match="it holds no metadata"):
            await remote.request(Read("a", False, 100), 1.0)
        member.save(RESTORED)
        response = await remote.request(Read("a", False, 100), 1.0)
        assert isinstance(response, Redirect)
        assert decode_quorums(response.register).following == RESTORED.current
        for fabric in (here, client):
            await fabric.aclose()
        await supervisor.aclose()

    run(1, main)


def test_storage_is_created_only_on_named_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that has lost the named disk may have voted with it."""

    async def fetch(self: MetadataMember, following: Quorum) -> bytes:
        return encode_registers({})

    async def main(loop: SimLoop) -> None:
        disk, clock, entropy = OsDisk(tmp_path), SimClock(loop), SimEntropy(random.Random(3))
        write_marker(disk, MARKER)
        member = MetadataMember(
            "n3",
            disk,
            tmp_path,
            SEEDS,
            make_settings,
            clock,
            entropy,
            Supervisor(),
            no_fabric,
            _no_network,
        )
        for uuid in ("44" * 16, MARKER.storage_uuid):
            following = Quorum(2, FINGERPRINT, {"n3": "n3:1"}, {1: "55" * 16}, {1: uuid})
            await member._ensure_storage(following)
            assert disk.exists(folder_of(2)) is (uuid == MARKER.storage_uuid)

    monkeypatch.setattr(MetadataMember, "_fetch_initial_registers", fetch)
    run(1, main)


async def _find_none_fenced(addresses: object) -> tuple[str, ...]:
    return ()
