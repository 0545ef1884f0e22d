"""The files in ``proto/`` are enough to replicate a log with a stock gRPC client."""

import asyncio
import json
import runpy
import secrets
import subprocess
import sys
from pathlib import Path

import grpc
import grpc.aio
import pytest
from tests.support.calls import request
from tests.support.cluster import ClusterNode
from tests.support.polling import DEADLINE_SECONDS, until
from tests.support.ports import free_ports
from tools.repository import ROOT

from perdure.proto.cluster import log_pb2, membership_pb2, session_pb2

pytestmark = pytest.mark.long

# The cluster has only partition 0, so no leader competes for this segment.
_SEGMENT = {"partition": 1, "segment": 0}
_RECORD = b"stored by grpcio"


def test_stock_client_stores_a_record_and_reads_it_back(tmp_path: Path) -> None:
    """Only members may write to a log, so the client takes the place of a stopped node."""
    secret = tmp_path / "secret"
    secret.write_text(secrets.token_hex())
    node_stub, membership_stub = _generate_stubs(tmp_path)
    base = free_ports(10)
    settings = {"PERDURE_CLUSTER__SECRET_FILE": str(secret), "PERDURE_WORKER__PARTITION_COUNT": "1"}
    node = ClusterNode(tmp_path, 1, base, f"n1=127.0.0.1:{base}", settings)
    other = ClusterNode(tmp_path, 2, base + 5, f"n1=127.0.0.1:{base}", settings)

    async def scenario() -> None:
        await node.wait_healthy()
        await other.wait_healthy()
        status = await until(
            lambda: request(node.admin_port, "GET", "/perdure/cluster"),
            lambda response: len(response.json()["nodes"]) == 2,
        )
        cluster = status.json()
        security = _create_credentials(tmp_path, secret, cluster["name"])
        async with grpc.aio.secure_channel(other.address, *security) as channel:
            identify = membership_stub(channel).GetPeer
            member = await identify(membership_pb2.Identify(), timeout=DEADLINE_SECONDS)
        other.close()
        async with grpc.aio.secure_channel(node.address, *security) as channel:
            session = node_stub(channel).Connect(timeout=DEADLINE_SECONDS)
            await _shake_hands(session, cluster, member)
            await _store_and_read(session, member)

    try:
        node.start()
        other.start()
        asyncio.run(scenario())
    finally:
        node.close()
        other.close()


async def _shake_hands(session, cluster, member) -> None:
    hello = session_pb2.Hello(
        version=2,
        version_min=2,
        cluster=cluster["name"],
        fingerprint=bytes.fromhex(cluster["fingerprint"]),
        peer=member,
        purpose=session_pb2.SESSION,
        nonce=secrets.token_bytes(32),
    )
    await _send(session, hello=hello)
    welcome = (await _receive(session, "welcome")).welcome
    assert (welcome.version, welcome.fingerprint) == (2, hello.fingerprint)
    await _send(session, confirm=session_pb2.Confirm())


async def _store_and_read(session, member) -> None:
    writer = {**_SEGMENT, "epoch": 1, "incarnation": member.incarnation}
    await _send(session, stores=log_pb2.Stores(items=[log_pb2.Store(**writer, records=[_RECORD])]))
    replies = (await _receive(session, "store_replies")).store_replies
    assert replies == log_pb2.StoreReplies(acks=[log_pb2.StoreAck(**_SEGMENT, local_tail=1)])

    commit = log_pb2.Release(ref=log_pb2.SegmentRef(**writer), kgt=1)
    await _send(session, releases=log_pb2.Releases(items=[commit]))
    await _send(session, request=7, read_segment=log_pb2.ReadSegment(**_SEGMENT, upper=1))
    response = await _receive(session, "records")
    assert (response.response_to, response.records) == (7, log_pb2.Records(records=[_RECORD]))


async def _send(session, **fields) -> None:
    await session.write(session_pb2.Frame(envelopes=[session_pb2.Envelope(**fields)]))


async def _receive(session, kind: str) -> session_pb2.Envelope:
    """Returns the next message, which must be of the given kind. Answers keep-alives."""
    while (frame := await session.read()) is not grpc.aio.EOF:
        for envelope in frame.envelopes:
            if not envelope.HasField("ping"):
                assert envelope.HasField(kind), envelope
                return envelope
            await _send(session, ping=session_pb2.Ping())
    pytest.fail(f"the node closed the session instead of sending {kind}")


def _generate_stubs(folder: Path):
    """Runs gRPC's code generator, and returns the stubs for ``Node`` and ``Membership``."""
    services = {"session": "NodeStub", "membership": "MembershipStub"}
    _run_module(
        "grpc_tools.protoc",
        f"--proto_path=perdure/proto={ROOT / 'proto'}",
        f"--grpc_python_out={folder}",
        *(f"perdure/proto/cluster/{name}.proto" for name in services),
    )
    return [
        runpy.run_path(f"{folder}/perdure/proto/cluster/{name}_pb2_grpc.py")[stub]
        for name, stub in services.items()
    ]


def _create_credentials(folder: Path, secret: Path, cluster_name: str):
    """Creates a client certificate, and returns the credentials and options for a channel."""
    output = _run_module(
        *("perdure", "cluster", "certificate", "--json", "--out", str(folder / "certificates")),
        *("--cluster-name", cluster_name, "--set", f"cluster.secret-file={secret}"),
    )
    created = json.loads(output)
    files = (Path(created[name]).read_bytes() for name in ("authority", "key", "certificate"))
    options = [("grpc.ssl_target_name_override", created["server_name"])]
    return grpc.ssl_channel_credentials(*files), options


def _run_module(*arguments: str) -> bytes:
    return subprocess.check_output([sys.executable, "-m", *arguments])
