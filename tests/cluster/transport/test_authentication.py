"""Protection of the cluster port: certificates, secrets, identities and invalid data."""

import asyncio
import contextlib
import random
import socket
import subprocess
import sys
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import pytest
from tests.cluster.transport.certificates import Authority
from tests.cluster.transport.diagnostics import Echo, Text
from tests.cluster.transport.fabric_harness import (
    RUNNERS,
    Check,
    FabricHarness,
    Member,
    StreamListener,
    is_up,
    on_grpc,
    on_sim,
    on_tls,
    on_tls_asyncio,
    peer,
    until,
)
from tests.cluster.transport.fabric_harness import SECRET as TLS_SECRET

from perdure.admin.problems.connection_problems import certificate_advice
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import GUEST, Peer
from perdure.cluster.transport.authentication import TlsFiles
from perdure.cluster.transport.certificates import make_certificates
from perdure.cluster.transport.grpc_network import GrpcNetwork
from perdure.cluster.transport.network import FrameStream, Listener, Network
from perdure.core import limits
from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import InvalidConfiguration, NotAuthenticated, PerdureError, Unreachable
from perdure.core.invariant import InvariantViolation
from perdure.core.limits import FABRIC_REJECTED_ACTIVE_MS, FABRIC_REJECTED_LOG_INTERVAL_MS

TWO = NodeId(2)
SECRET = b"known to all of them"


def _network(files: TlsFiles | None, bind: str = "127.0.0.1:0") -> GrpcNetwork:
    return GrpcNetwork(bind, files, SystemClock(), SystemEntropy())


async def _tls_member(
    harness: FabricHarness, node: int, files: TlsFiles, names: tuple[str, ...] = ()
) -> Member:
    return await harness.start(peer(node), network=_network(files), allowed_names=names)


async def _check_requests(one: Member, two: Member) -> None:
    await until(lambda: is_up(one, two) and is_up(two, one))
    assert await one.fabric.request(TWO, Echo("psst"), 5) == Text("psst")


# --- Certificates ---------------------------------------------------------------------------------


@pytest.mark.parametrize("on", [on_tls, on_tls_asyncio])
def test_nodes_with_certificates_of_one_authority_connect(
    tmp_path: Path, on: Callable[[Check], None]
) -> None:
    authority = Authority("ours")

    async def check(harness: FabricHarness) -> None:
        names = ("node-1", "*.cluster")
        one = await _tls_member(harness, 1, authority.issue(tmp_path / "1", "node-1"), names)
        two = await _tls_member(harness, 2, authority.issue(tmp_path / "2", "b.cluster"), names)
        harness.connect(one, two)
        await _check_requests(one, two)

    on(check)


def test_tls_server_name_replaces_the_host_name(tmp_path: Path) -> None:
    authority = Authority("ours")

    async def check(harness: FabricHarness) -> None:
        made = [
            authority.issue(tmp_path / str(node), "x", "perdure-node", server_name="perdure-node")
            for node in (1, 2)
        ]
        one, two = [
            await _tls_member(harness, node, files, ("perdure-node",))
            for node, files in enumerate(made, 1)
        ]
        harness.connect(one, two)
        await _check_requests(one, two)

    on_grpc(check)


def test_invalid_certificates_are_refused(tmp_path: Path) -> None:
    ours, theirs = Authority("ours"), Authority("theirs")

    async def check(harness: FabricHarness) -> None:
        one = await _tls_member(
            harness, 1, ours.issue(tmp_path / "1", "node-1"), ("node-1", "node-2")
        )
        refused = {
            "another authority": _network(theirs.issue(tmp_path / "a", "node-2")),
            "no certificate": _network(None),
        }
        for network in refused.values():
            other = harness.make(peer(2), network=network)
            with pytest.raises((NotAuthenticated, Unreachable)):
                await other.fabric.request_at(one.peer_address.address, Echo("let me in"), 3)
        named = harness.make(peer(2), network=_network(ours.issue(tmp_path / "b", "other-node")))
        with pytest.raises(NotAuthenticated, match=r"other-node, 127\.0\.0\.1"):
            await named.fabric.request_at(one.peer_address.address, Echo("let me in"), 3)
        assert one.received == []

    on_grpc(check)


def test_certificate_for_another_host_is_refused(tmp_path: Path) -> None:
    authority = Authority("ours")

    async def check(harness: FabricHarness) -> None:
        other_host = authority.issue(tmp_path / "1", "node-1", "other_host.example")
        one = await _tls_member(harness, 1, other_host)
        two = harness.make(peer(2), network=_network(authority.issue(tmp_path / "2", "node-2")))
        with pytest.raises(NotAuthenticated, match="mismatch"):
            await two.fabric.request_at(one.peer_address.address, Echo("hello"), 3)

    on_grpc(check)


@pytest.mark.slow
def test_expired_certificate_is_named_as_the_reason(tmp_path: Path) -> None:
    authority = Authority("ours")

    async def check(harness: FabricHarness) -> None:
        one = await _tls_member(harness, 1, authority.issue(tmp_path / "1", "node-1"))
        authority.last_year = 2021
        two = await _tls_member(harness, 2, authority.issue(tmp_path / "2", "node-2"))
        harness.connect(one, two)

        def is_named() -> bool:
            refusals = one.fabric.statistics().refusals  # of both directions
            advice = (certificate_advice(refusal.reason, "node-2") for refusal in refusals)
            return any("renew the cert" in (each or "") for each in advice)

        await until(is_named)

    on_grpc(check)


def test_certificates_are_renewed_without_a_restart(tmp_path: Path) -> None:
    old, new = Authority("old"), Authority("new")

    async def check(harness: FabricHarness) -> None:
        one = await _tls_member(harness, 1, old.issue(tmp_path / "1", "node-1"))
        two = await _tls_member(harness, 2, old.issue(tmp_path / "2", "node-2"))
        harness.connect(one, two)
        await _check_requests(one, two)
        late = harness.make(
            Peer(GUEST, 0, 3, b""),
            network=_network(old.issue(tmp_path / "3", "x")),
        )
        with pytest.raises(Unreachable, match="not served"):
            await late.fabric.request_at(one.peer_address.address, Echo("hello"), 3)

        new.issue(tmp_path / "1", "node-1")
        new.issue(tmp_path / "2", "node-2")
        later = harness.make(
            Peer(GUEST, 0, 4, b""),
            network=_network(old.issue(tmp_path / "4", "x")),
        )
        with pytest.raises(NotAuthenticated, match="isn't accepted"):
            await later.fabric.request_at(one.peer_address.address, Echo("hello again"), 3)
        assert is_up(one, two)  # an open session stays open
        one.fabric.set_directory({})
        two.fabric.set_directory({})
        harness.connect(one, two)
        await _check_requests(one, two)

        (tmp_path / "2" / "node.pem").write_text("half a certific")
        two.fabric.set_directory({})
        harness.connect(one, two)
        await until(lambda: is_up(one, two))  # the previous certificate stays in use

    on_grpc(check)


def test_invalid_tls_files_prevent_listening(tmp_path: Path) -> None:
    files = Authority("ours").issue(tmp_path, "node-1")

    async def listen() -> None:
        await _network(files).listen(StreamListener(FrameStream.close))

    files.key.write_text("not a key")
    with pytest.raises(InvalidConfiguration, match=r"node\.key"):
        asyncio.run(listen())
    files.key.unlink()
    with pytest.raises(InvalidConfiguration, match=r"node\.key"):
        asyncio.run(listen())


# --- Secrets --------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("runner", RUNNERS)
def test_only_nodes_with_the_cluster_secret_connect(runner: str) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair(secret=SECRET)
        await _check_requests(one, two)
        for secret in (None, b"some other secret"):
            other = harness.make(Peer(GUEST, 0, 3, b""), secret=secret)
            with pytest.raises(NotAuthenticated):
                await other.fabric.request_at(one.peer_address.address, Echo("let me in"), 5)
        assert all(sender == peer(1) for sender, _ in two.received)

    RUNNERS[runner](check)


def test_repeated_refusals_are_logged_at_intervals(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def check(harness: FabricHarness) -> None:
        one = await harness.start(peer(1), secret=SECRET)
        two = await harness.start(peer(2), secret=b"some other secret")
        harness.connect(one, two)
        with caplog.at_level("WARNING", logger="perdure"):
            await asyncio.sleep(2.5 * FABRIC_REJECTED_LOG_INTERVAL_MS / 1000)
        logged = [r for r in caplog.records if r.getMessage() == "fabric.hello.refused"]
        assert len(logged) == 2 * 3  # by both nodes: at once, and after one and two intervals
        assert all("doesn't know this node's cluster secret" in str(vars(r)) for r in logged)
        (seen,) = (r for r in one.fabric.statistics().refusals if r.node == 2)
        assert (seen.address, seen.code) == (two.peer_address.address, "FAB0004")
        assert seen.times > 60  # counted without a break
        one.fabric.set_directory({NodeId(1): one.peer_address})
        two.fabric.set_directory({TWO: two.peer_address})
        await asyncio.sleep(FABRIC_REJECTED_ACTIVE_MS / 1000 + 3)
        assert one.fabric.statistics().refusals == ()

    on_sim(check)


class RecordingNetwork:
    """A network that records all frames that are sent."""

    def __init__(self, inner: Network) -> None:
        self.inner = inner
        self.sent_frames: list[bytes] = []

    async def connect(self, address: str) -> "RecordingStream":
        return RecordingStream(self, await self.inner.connect(address))

    async def listen(self, listener: Listener) -> str:
        return await self.inner.listen(listener)

    async def aclose(self) -> None:
        await self.inner.aclose()


class RecordingStream:
    """A stream of ``RecordingNetwork``."""

    certificate_names: tuple[str, ...] | None = None
    failure = ""
    remote = "nowhere"
    is_writable = True

    def __init__(self, network: RecordingNetwork, inner: FrameStream) -> None:
        self.on_writable = inner.on_writable
        self._network = network
        self._inner = inner

    async def read(self) -> bytes | None:
        return await self._inner.read()

    async def deliver_to(self, on_frame: Callable[[bytes], None]) -> None:
        await self._inner.deliver_to(on_frame)

    def write(self, frame: bytes) -> None:
        self._network.sent_frames.append(frame)
        self._inner.write(frame)

    def close(self) -> None:
        self._inner.close()


@pytest.mark.slow
def test_secret_makes_the_certificates() -> None:
    """Nodes with another secret or cluster name are refused before the handshake."""

    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()  # with certificates made from a secret
        await _check_requests(one, two)
        entropy = SystemEntropy()
        for other in (
            make_certificates("test", b"some other secret"),
            make_certificates("another cluster", TLS_SECRET),
        ):
            network = GrpcNetwork("", other, SystemClock(), entropy)
            guest = harness.make(Peer(GUEST, 0, 3, b""), network=network)
            with pytest.raises(NotAuthenticated, match="same cluster secret"):
                await guest.fabric.request_at(one.peer_address.address, Echo("let me in"), 5)
        await until(lambda: one.fabric.statistics().rejected_in == 2)

    on_tls(check)


@pytest.mark.slow
def test_secret_is_replaced_without_a_stop() -> None:
    """First the new secret is accepted everywhere, then used, then the old one is dropped."""
    old, new = b"the secret so far", b"the secret from now on"
    steps = [(old, []), (old, [new]), (new, [old]), (new, [])]

    async def check(harness: FabricHarness) -> None:
        entropy = SystemEntropy()
        for before, after in pairwise(steps):
            for ours, theirs in ((before, after), (after, before)):
                networks = [
                    GrpcNetwork(
                        "127.0.0.1:0",
                        make_certificates("test", secret, others),
                        SystemClock(),
                        entropy,
                    )
                    for secret, others in (ours, theirs)
                ]
                listening = await harness.start(peer(1), network=networks[0])
                guest = harness.make(Peer(GUEST, 0, 3, b""), network=networks[1])
                with pytest.raises(Unreachable, match="not served"):
                    await guest.fabric.request_at(listening.peer_address.address, Echo("x"), 5)

    on_grpc(check)


# --- Invalid data ---------------------------------------------------------------------------------


async def _send_frames(network: Network, address: str, frames: list[bytes]) -> None:
    stream = await network.connect(address)
    for frame in frames:
        stream.write(frame)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(0.05):
            while await stream.read() is not None:
                pass
    stream.close()


@pytest.mark.slow
@pytest.mark.parametrize("secret", [None, SECRET])
@pytest.mark.parametrize("on", [on_grpc, on_tls])
def test_garbage_on_the_cluster_port_is_rejected(
    secret: bytes | None, on: Callable[[Check], None]
) -> None:
    dice = random.Random(1)

    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair(secret=secret)
        network = harness.net.network_of(3)
        hellos = await _record_handshake(harness, one, harness.net.network_of(4), secret)
        for number in range(60):
            frames = [dice.randbytes(dice.choice((0, 1, 7, 300, 70_000))) for _ in range(3)]
            if number % 2:
                frames[0] = hellos[0]
            if number % 4 == 3:
                frames[1] = hellos[1]
            await _send_frames(network, one.peer_address.address, frames)
            _send_raw(one.peer_address.address, dice.randbytes(500))
        await _send_frames(
            network, one.peer_address.address, [bytes(limits.FABRIC_FRAME_BYTES_MAX + 1)]
        )
        await _check_requests(one, two)
        await until(lambda: one.fabric.statistics().sessions_in == 1)

    on(check)


async def _record_handshake(
    harness: FabricHarness, target: Member, inner: Network, secret: bytes | None
) -> list[bytes]:
    """Returns the frames with which an authenticated process begins."""
    network = RecordingNetwork(inner)
    guest = harness.make(Peer(GUEST, 0, 3, b""), secret=secret, network=network)
    with pytest.raises(Unreachable):
        await guest.fabric.request_at(target.peer_address.address, Echo("sent_frames"), 5)
    return network.sent_frames


def _send_raw(address: str, data: bytes) -> None:
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), timeout=5) as connection:
        connection.sendall(data)


def test_second_handler_for_a_message_is_rejected() -> None:
    async def check(harness: FabricHarness) -> None:
        one = harness.make(peer(1))
        with pytest.raises(InvariantViolation, match="two handlers"):
            one.fabric.serve(Echo, one.echo)

    on_sim(check)


@pytest.mark.slow
def test_single_node_does_not_import_grpc() -> None:
    """A single node starts faster and smaller without it."""
    code = "import sys, perdure.server.node; print('grpc' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "False"


def test_refusals_have_error_codes() -> None:
    async def check(harness: FabricHarness) -> None:
        one = await harness.start(peer(1))
        cases: list[tuple[Member, str]] = [
            (harness.make(peer(2), cluster="other"), "FAB0003"),
            (harness.make(peer(2), fingerprint=b"G" * 16), "FAB0003"),
            (harness.make(peer(2)), "FAB0005"),
            (harness.make(peer(1, generation=2)), "FAB0007"),
        ]
        for other, code in cases:
            with pytest.raises(PerdureError) as caught:
                await other.fabric.request_at(one.peer_address.address, Echo("let me in"), 5)
            assert caught.value.code == code

    on_sim(check)
