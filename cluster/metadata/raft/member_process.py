"""The metadata member's entry point: ``python -m perdure.cluster.metadata.raft.member_process``.

The process reads its settings as one line of JSON from standard input, and then serves its node's
requests over standard input and output until the input is closed. It locks its folder, and connects
to the other members over a separate fabric. On any failure it exits, and its supervisor restarts it
from disk. If the disk itself has failed, the node stops instead.
"""

import asyncio
import faulthandler
import gc
import signal
import sys
from pathlib import Path
from typing import Any

import msgspec

from perdure.cluster.metadata.raft.configuration import FIRST
from perdure.cluster.metadata.raft.member import MemberPorts, RaftMember, Sizes, Timing
from perdure.cluster.metadata.raft.member_api import RaftFrame
from perdure.cluster.metadata.raft.member_pipe import Output, serve_node
from perdure.cluster.metadata.raft.member_service import MemberService
from perdure.cluster.metadata.raft.member_storage import count_start, read_identity
from perdure.cluster.metadata.raft.member_supervisor import EXIT_DISK_FAILED
from perdure.cluster.metadata.raft.peer_connection import MemberIdentity
from perdure.cluster.metadata.raft.peer_transport import PeerGenerations, serve_peers
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import Peer
from perdure.cluster.protocol.node_names import name_of, set_node_names
from perdure.cluster.transport.fabric import Fabric
from perdure.cluster.transport.interface import PeerAddress
from perdure.cluster.transport.port_security import PortSecurity, ProtectedPort
from perdure.core import structured_logging
from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import DataDirectoryDamaged, DataDirectoryLocked, PerdureError
from perdure.core.output_queue import queue_stderr
from perdure.core.processes.child_process import arm_lifeline
from perdure.core.task_supervisor import Supervisor
from perdure.storage.data_directory import MEMBER_FOLDER
from perdure.storage.disk import FolderLock, OsDisk, is_disk_failure

log = structured_logging.logger("metadata")

# A watchdog kills a member whose event loop is blocked for this long.
METADATA_STUCK_MS = 15_000


def folder_of(quorum: int) -> str:
    """Returns the member's folder for a quorum, relative to the data directory."""
    return MEMBER_FOLDER if quorum == FIRST else f"metadata-{quorum}"


def fingerprint_of(identity: MemberIdentity) -> bytes:
    """Returns a per-quorum fingerprint, so that members of different quorums can't connect."""
    suffix = "" if identity.quorum == FIRST else f"/{identity.quorum}"
    return f"{identity.cluster}{suffix}".encode()


class MemberSettings(msgspec.Struct, frozen=True, kw_only=True):
    """A metadata member's configuration, which its supervisor sends as JSON on standard input."""

    folder: str
    listen: str
    # The address of each member, by number.
    members: dict[int, str]
    # The name of each member's node, by number.
    names: dict[int, str] = {}
    cluster_name: str
    security: PortSecurity = PortSecurity()
    allowed_names: list[str] = []
    election_ms: tuple[int, int] = (500, 1_000)
    heartbeat_ms: int = 50
    log_level: str = "info"
    log_format: structured_logging.LogFormat = "pretty"


_SIGNALS_TO_NODE = (
    signal.SIGINT,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
)


def encode_settings(settings: MemberSettings) -> bytes:
    """Encodes the settings as a single line of JSON."""
    return msgspec.json.encode(settings, enc_hook=str)  # for paths


def decode_settings(line: bytes) -> MemberSettings:
    return msgspec.json.decode(line, type=MemberSettings, dec_hook=lambda kind, text: kind(text))


async def run(
    settings: MemberSettings, requests: asyncio.StreamReader, responses: Output
) -> BaseException | None:
    """Runs the member, serving requests until the node closes the pipe.

    Returns the exception that stopped the member early, or None after a clean stop.

    Raises:
        PerdureError: The member can't start.
    """
    folder = Path(settings.folder)
    supervisor = Supervisor()
    disk = OsDisk(folder, supervisor.fail)
    identity = read_identity(disk)
    if identity is None:
        raise DataDirectoryDamaged(f"{folder} has no storage for a metadata member: provision it")
    lock = FolderLock(folder)
    if not lock.try_acquire():
        raise DataDirectoryLocked(
            f"{folder} is in use by process {lock.holder()}: stop that process first"
        )
    clock, entropy = SystemClock(), SystemEntropy()
    fabric = _fabric(settings, identity, count_start(disk), supervisor)
    member = RaftMember(
        identity,
        MemberPorts(
            disk=disk,
            send_frame=lambda peer, frame: fabric.send(NodeId(peer), RaftFrame(frame)),
            clock=clock,
            entropy=entropy,
        ),
        _timing(settings),
        Sizes(),
    )
    service = MemberService(member, clock, entropy, lambda: fabric.statistics().relayed)
    serve_peers(fabric, service, PeerGenerations(disk))
    try:
        await fabric.listen()
        fabric.set_directory(
            {NodeId(node): PeerAddress(address=at) for node, at in settings.members.items()}
        )
        service.start()
        log.info(
            "metadata.member.started",
            node=identity.node,
            node_name=name_of(identity.node),
            listen=settings.listen,
        )
        gc.collect()
        gc.freeze()
        await _serve(service, supervisor, requests, responses)
        return service.failed.result() if service.failed.done() else supervisor.failure
    finally:
        await fabric.aclose()
        await service.aclose()
        await supervisor.aclose()
        lock.release()


def main() -> None:
    """Runs the member. Exits with 0 after a clean stop, 1 on failure, or 2 if it can't start.

    See ``EXIT_DISK_FAILED`` for the exit code after a disk failure.
    """
    arm_lifeline()
    queue_stderr()
    with open(0, "rb", buffering=0, closefd=False) as node:  # A buffer could swallow requests.
        settings = decode_settings(node.readline())
    structured_logging.configure(settings.log_level, settings.log_format)
    set_node_names(settings.names)
    sys.exit(asyncio.run(_main(settings)))


async def _main(settings: MemberSettings) -> int:
    loop = asyncio.get_running_loop()
    requests = asyncio.StreamReader()
    incoming, _ = await loop.connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(requests), sys.stdin
    )
    responses, _ = await loop.connect_write_pipe(asyncio.BaseProtocol, sys.stdout)
    loop.add_signal_handler(signal.SIGTERM, incoming.close)
    # Terminals and service managers also send these signals to the node's children. Ignore them,
    # because the node needs its metadata until it has finished shutting down and closes stdin.
    for number in _SIGNALS_TO_NODE:
        signal.signal(number, signal.SIG_IGN)
    _arm_watchdog(loop)
    try:
        failure = await run(settings, requests, responses)
    except PerdureError as error:
        log.error("metadata.member.refused", reason=error)
        return 2
    except OSError as error:
        log.error("metadata.member.failed", cause=error)
        failure = error
    if isinstance(failure, OSError) and failure.errno and is_disk_failure(failure):
        return EXIT_DISK_FAILED + failure.errno
    return 0 if failure is None else 1


async def _serve(
    service: MemberService,
    supervisor: Supervisor,
    requests: asyncio.StreamReader,
    responses: Output,
) -> None:
    """Serves the node until it closes the pipe or a component of the member fails."""
    serving = asyncio.create_task(serve_node(requests, responses, service.respond))
    lost = asyncio.create_task(supervisor.wait_failed())
    try:
        waits: set[asyncio.Future[Any]] = {serving, lost, service.failed}
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    finally:
        serving.cancel()
        lost.cancel()


def _timing(settings: MemberSettings) -> Timing:
    return Timing(
        election_min=settings.election_ms[0] / 1000,
        election_max=settings.election_ms[1] / 1000,
        heartbeat=settings.heartbeat_ms / 1000,
        leader_fallback=2 * settings.election_ms[1] / 1000,
    )


def _fabric(
    settings: MemberSettings, identity: MemberIdentity, start: int, supervisor: Supervisor
) -> Fabric:
    entropy = SystemEntropy()
    port = ProtectedPort(
        settings.listen, settings.cluster_name, settings.security, SystemClock(), entropy
    )
    return Fabric(
        me=Peer(
            NodeId(identity.node),
            start,
            entropy.bits(62),
            bytes.fromhex(identity.storages[identity.node]),
        ),
        cluster=port.identity(fingerprint_of(identity)),
        network=port.network(),
        entropy=entropy,
        supervisor=supervisor,
        allowed_names=settings.allowed_names,
    )


def _arm_watchdog(loop: asyncio.AbstractEventLoop) -> None:
    """Starts a watchdog that kills the process if the event loop stays blocked.

    This function reschedules itself every second to reset the watchdog.
    """
    faulthandler.dump_traceback_later(METADATA_STUCK_MS / 1000, exit=True)
    loop.call_later(1.0, _arm_watchdog, loop)


if __name__ == "__main__":
    main()
