"""Checks a node's remote dependencies: other cluster members, etcd and the object store.

Members are contacted with this node's own secret and certificates, so the check also reveals
whether the cluster would reject those credentials.
"""

import asyncio
import contextlib

import msgspec
from msgspec.structs import replace

from perdure.admin.problems.connection_problems import certificate_advice
from perdure.cli.operations.diagnostics.findings import Finding, Level, ok
from perdure.cluster.control.membership import Identify
from perdure.cluster.protocol.message_codec import GUEST
from perdure.cluster.transport.fabric import Fabric
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import NotAuthenticated, PerdureError, Unreachable, WrongCluster
from perdure.core.executor import PoolExecutor
from perdure.core.limits import SNAPSHOT_TRANSFERS_MAX
from perdure.core.task_supervisor import Supervisor
from perdure.node.bootstrap.cluster_bootstrap import ClusterBootstrap
from perdure.node.bootstrap.quorum_file import read_quorums
from perdure.node.config.model import Config
from perdure.node.runtime.snapshot_setup import open_store
from perdure.node.snapshots.destination.store_self_test import StoreSelfTest
from perdure.storage.disk import OsDisk

_REQUEST_TIMEOUT_S = 3.0
_ADVICE: dict[type[PerdureError], str] = {
    NotAuthenticated: "give all nodes the same cluster.secret-file, and certificates from the same "
    "authority",
    WrongCluster: "this address belongs to another cluster: check cluster-name and the "
    "members' addresses",
    Unreachable: "start it, unless it has been removed. If it is already running, check its "
    "address, the network, firewalls and certificates (nodes close connections that present an "
    "untrusted certificate)",
}


async def check_members(config: Config, clock: Clock, entropy: Entropy) -> list[Finding]:
    """Checks that the other metadata voters respond and accept this node.

    An unreachable node is reported as a warning, as it is in the cluster status. If the check fails
    for every node, the result is critical.
    """
    others = [(name, at) for name, at in _voters(config).items() if name != config.node_name]
    if not others:
        return []
    supervisor = Supervisor()
    folder = config.base_dir / config.node_name
    fabric = ClusterBootstrap(
        config, OsDisk(folder), folder, clock, entropy, supervisor
    ).make_guest_fabric()
    try:
        found = await asyncio.gather(*(_check_voter(fabric, config, *each) for each in others))
    finally:
        await fabric.aclose()
        await supervisor.aclose()
    if all(each.level <= Level.WARNING for each in found):
        return [replace(each, level=Level.CRITICAL) for each in found]
    return found


def _voters(config: Config) -> dict[str, str]:
    """Returns the addresses of the voters that this node contacts when it starts, by name.

    ``cluster.members`` lists only the first voters, which may have been removed since.
    """
    # The check of the data directory reports one that is missing or unreadable.
    with contextlib.suppress(OSError, PerdureError, msgspec.DecodeError):
        quorum = read_quorums(OsDisk(config.base_dir / config.node_name)).current
        if quorum is not None:
            return quorum.members
    return dict(config.cluster.members)


async def _check_voter(fabric: Fabric, config: Config, name: str, address: str) -> Finding:
    """Checks a voter at its stored address and then, like a starting node, at the setting's."""
    finding = await _check_member(fabric, name, address)
    configured = dict(config.cluster.members).get(name, address)
    if finding.level <= Level.WARNING and configured != address:
        alternative = await _check_member(fabric, name, configured)
        return alternative if alternative.level > Level.WARNING else finding
    return finding


async def _check_member(fabric: Fabric, name: str, address: str) -> Finding:
    where = f"{name} {address}"
    try:
        found = await fabric.request_at(address, Identify(), _REQUEST_TIMEOUT_S)
    except PerdureError as error:
        general = (text for kind, text in _ADVICE.items() if isinstance(error, kind))
        advice = certificate_advice(error.message, name) or next(general, "check that node's log")
        what = f"[{error.code}] {error.message}"
        level = Level.WARNING if isinstance(error, Unreachable) else Level.CRITICAL
        return Finding(level, "members", what, where, advice)
    if found.node == GUEST:
        what = "the node has started and is waiting for other nodes"
        return Finding(Level.NOTE, "members", what, where, "start all nodes in cluster.members")
    return ok("members", f"node {found.node}, generation {found.generation}", where)


async def check_etcd(config: Config, clock: Clock) -> list[Finding]:
    """Checks the health of each etcd endpoint, and whether the cluster has been provisioned."""
    if not config.etcd.endpoints:
        return []
    from perdure.cluster.control.cluster_register import read_cluster
    from perdure.node.bootstrap.etcd_metadata import open_etcd

    store = open_etcd(config, clock)
    where = ", ".join(config.etcd.endpoints)
    found: list[Finding] = []
    try:
        for member in await store.member_statuses():
            if member.alarm is not None:
                advice = "run `etcdctl alarm list`, fix the cause, then run `etcdctl alarm disarm`"
                what = f"the member is rejecting writes because of alarm {member.alarm}"
                found.append(Finding(Level.CRITICAL, "etcd", what, member.name, advice))
            elif member.failure is None:
                found.append(ok("etcd", member.detail, member.name))
            else:
                advice = "start the member, or use another endpoint"
                found.append(Finding(Level.WARNING, "etcd", member.failure, member.name, advice))
        await store.check_writable()
        cluster = await read_cluster(store)
        if cluster is None:
            what = f"cluster {config.cluster_name!r} doesn't exist in etcd yet"
            advice = "start a node or run `perdure cluster provision` to create it"
            found.append(Finding(Level.NOTE, "etcd", what, where, advice))
        return found
    except PerdureError as error:
        what, _, advice = f"[{error.code}] {error.message}".rpartition(": ")
        return [*found, Finding(Level.CRITICAL, "etcd", what, where, advice)]
    finally:
        await store.aclose()


async def check_store(config: Config, entropy: Entropy) -> list[Finding]:
    """Checks that the snapshot store is accessible and has the guarantees that perdure needs."""
    where = config.snapshots.destination or ""
    try:
        store = open_store(config.snapshots)
        if store is None:
            return []
        threads = PoolExecutor("store", SNAPSHOT_TRANSFERS_MAX)
        fault = await StoreSelfTest(store, threads, entropy).find_fault()
    except PerdureError as error:
        advice = "check the destination, the credentials and the network"
        what = f"[{error.code}] {error.message}"
        return [Finding(Level.CRITICAL, "snapshots", what, where, advice)]
    if fault is not None:
        advice = (
            "use a different object store: this one isn't reliable enough to trim the log after "
            "snapshots"
        )
        return [Finding(Level.CRITICAL, "snapshots", fault, where, advice)]
    return [ok("snapshots", "the object store passed its self-test", where)]
