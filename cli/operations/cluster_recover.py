"""``perdure cluster recover``: disaster recovery after the permanent loss of nodes."""

import asyncio
import os
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import cast

import click

from perdure.cli.admin_client import DEFAULT_ADMIN_URL, AdminClient, Document
from perdure.cli.config_options import settings_options
from perdure.cli.errors import AdminApiError
from perdure.cli.local_node import socket_in
from perdure.cli.options import client_options, confirm, confirm_option, identifier, open_client
from perdure.cli.output import emit_json, print_message, print_warning
from perdure.core.clock import SystemClock, sleep
from perdure.core.errors import (
    MembershipRefused,
    MetadataUnavailable,
    NodeUnreachable,
    PartitionUnavailable,
    PerdureError,
)
from perdure.core.limits import RECOVERY_STORE_MS
from perdure.core.timestamps import format_time
from perdure.node.config.model import Config
from perdure.node.config.resolution import ResolvedConfig

_PATH = "/perdure/cluster/recover"
_RETRY_S = 0.5
# The command gives up if the recovery makes no progress for this long.
_STALLED_S = 180.0
_CLOCK = SystemClock()

Connect = Callable[[], AdminClient]


class _Consent:
    """Shows the recovery plan, and asks the operator to confirm it before anything changes."""

    def __init__(self, *, is_dry_run: bool, accepts_loss: bool, yes: bool) -> None:
        self.is_dry_run = is_dry_run
        self.accepts_loss = accepts_loss
        self._yes = yes
        self.plan: Document | None = None
        self.snapshot_warning = ""

    def warn_about_snapshots(self, warning: object) -> None:
        """Prints a warning, unless it is empty or has just been printed."""
        if warning and warning != self.snapshot_warning:
            self.snapshot_warning = str(warning)
            print_warning(self.snapshot_warning)

    def ask(self, lost: Sequence[str], at_risk: Sequence[int], voter: str | None = None) -> None:
        from perdure.cluster.protocol.recovery import describe_loss

        self.plan = {"removed": list(lost), "partitions_at_risk": list(at_risk), "voter": voter}
        if lost:
            print_message(f"Lost nodes (not responding): {', '.join(lost)}.")
        if voter is not None:
            print_message(f"The survivors will restart, with {voter} as the only metadata voter.")
            print_warning("the latest metadata changes, such as a new API key, may be lost")
        if at_risk:
            print_warning(describe_loss(at_risk))
        elif lost:
            print_message("The survivors have every acknowledged record.")
        if self.is_dry_run:
            return
        if at_risk and not self.accepts_loss:
            raise MembershipRefused(
                "the recovery may lose acknowledged records, so nothing was changed: recover one "
                "of the lost disks, or add --accept-data-loss"
            )
        if lost:
            confirm(f"Permanently remove {', '.join(lost)}?", self._yes)


@click.command()
@click.option(
    "--lost",
    multiple=True,
    type=identifier,
    metavar="NODES",
    help="The nodes or hosts that are permanently lost, separated by commas. Leave out any whose "
    "disks have already been replaced.",
)
@click.option("--dry-run", is_flag=True, help="Show what may be lost, and change nothing.")
@click.option(
    "--accept-data-loss", is_flag=True, help="Continue even if acknowledged records may be lost."
)
@click.option(
    "--ignore-snapshots",
    is_flag=True,
    help="Continue even if restoring a snapshot would lose less data.",
)
@client_options
@settings_options
@confirm_option
def recover(
    loaded: ResolvedConfig,
    *,
    lost: tuple[str, ...],
    dry_run: bool,
    accept_data_loss: bool,
    ignore_snapshots: bool,
    admin_url: str | None,
    ca_file: Path | None,
    as_json: bool,
    yes: bool,
) -> None:
    """Continue the cluster after losing several nodes, even a majority.

    Run this command on a surviving machine, with its node's settings, while all survivors are
    running. It removes the lost nodes permanently, and refuses if any of them responds. It can't
    tell a loss from a network partition, so never run it on both sides of one.

    If the metadata has lost its quorum, the survivors restart themselves with the newest copy that
    any of them has. If the command is interrupted, run it again.
    """
    config = loaded.config
    names = [name.strip() for each in lost for name in each.split(",") if name.strip()]
    consent = _Consent(is_dry_run=dry_run, accepts_loss=accept_data_loss, yes=yes)

    def connect() -> AdminClient:
        if admin_url is not None:
            return open_client(admin_url, ca_file)
        if (path := socket_in(config.base_dir, config.node_name)) is None:
            raise NodeUnreachable(f"{config.node_name} isn't serving from {config.base_dir}")
        return AdminClient(DEFAULT_ADMIN_URL, socket_path=path)

    has_voters = config.is_clustered and not config.etcd.endpoints
    if has_voters:
        asyncio.run(_recover_quorum(config, names, consent))
    query = {"lost": ",".join(names)}
    if consent.plan is None:
        found = _request(connect, "GET", query, is_patient=has_voters)
        consent.warn_about_snapshots(found.get("snapshot_warning"))
        at_risk = cast(list[int], found.get("partitions_at_risk", []))
        consent.ask(cast(list[str], found.get("removed", [])), at_risk)
    assert consent.plan is not None
    document = {**consent.plan, "dry_run": dry_run}
    if dry_run:
        print_message("This was a dry run. Nothing was changed.")
    else:
        # Accept data loss only if the plan that the operator confirmed warned about it.
        is_accepted = bool(consent.plan["partitions_at_risk"])
        query["accept_data_loss"] = str(is_accepted).lower()
        if ignore_snapshots:
            query["ignore_snapshots"] = "true"
        done = _finish(connect, query, consent)
        document["replication"] = done.get("replication")
        _print_next_steps(config, names, done)
    if as_json:
        emit_json(document | {"snapshot_warning": consent.snapshot_warning})


async def _recover_quorum(config: Config, names: list[str], consent: _Consent) -> None:
    """Forms a new metadata quorum from the surviving nodes, once the operator has confirmed.

    ``names`` lists the lost nodes. Nothing changes in a dry run, or if a majority of the voters has
    survived.
    """
    from perdure.access.local_user import user_name
    from perdure.core.entropy import SystemEntropy
    from perdure.core.task_supervisor import Supervisor
    from perdure.node.bootstrap.advertised_address import advertised_addresses
    from perdure.node.bootstrap.cluster_bootstrap import ClusterBootstrap
    from perdure.node.bootstrap.promotion import find_data_directory
    from perdure.node.bootstrap.quorum_recovery import QuorumRecovery
    from perdure.storage.disk import OsDisk

    clock, entropy, folder = _CLOCK, SystemEntropy(), find_data_directory(config)
    bootstrap = ClusterBootstrap(config, OsDisk(folder), folder, clock, entropy, Supervisor())
    guest = bootstrap.make_guest_fabric()
    try:
        recovery = QuorumRecovery(guest, dict(config.cluster.members), clock, entropy)
        print_message("Contacting the surviving nodes")
        plan = await recovery.plan(config.node_name, advertised_addresses(config).fabric, names)
        if plan is None:
            return
        if plan.at_risk:
            consent.warn_about_snapshots(await _describe_newest_set(config))
        consent.ask(plan.lost, plan.at_risk, *plan.quorum.members)
        if not consent.is_dry_run:
            by = f"{config.node_name}/{user_name(os.geteuid())}"
            await recovery.switch(plan, by, print_message)
    finally:
        await guest.aclose()


async def _describe_newest_set(config: Config) -> str:
    """Reports the backup's age. Without metadata, the survivors can't compare their logs to it."""
    from perdure.core.executor import PoolExecutor, run_in_executor
    from perdure.node.runtime.snapshot_setup import open_store
    from perdure.node.snapshots.destination.takeover import survey

    try:
        if (store := open_store(config.snapshots)) is None:
            return ""
        with closing(PoolExecutor("snapshots", 1)) as thread:
            async with asyncio.timeout(RECOVERY_STORE_MS / 1000):
                newest = (await run_in_executor(thread, lambda: survey(store))).newest
    except (PerdureError, TimeoutError) as error:
        reason = str(error) or "the object store doesn't respond"
        return f"the snapshots may be newer, but can't be read: {reason}"
    if newest is None:
        return ""
    return (
        f"the newest snapshot set was taken at {format_time(newest.created_ms)}, and continuous "
        "backup may have saved later changes. If the survivors were already down or cut off by "
        "then, a restore would lose less data. The recovery checks this once they have restarted"
    )


def _finish(connect: Connect, query: dict[str, str], consent: _Consent) -> Document:
    print_message("Waiting for all partitions to continue")
    shown, deadline = "", 0.0
    while True:
        document = _request(connect, "PATCH", query, is_patient=True)
        consent.warn_about_snapshots(document.get("snapshot_warning"))
        if not (reason := str(document.get("waiting_for") or "")):
            return document
        if reason != shown:
            shown, deadline = reason, _CLOCK.monotonic() + _STALLED_S
            print_message(f"Still waiting: {reason}")
        elif _CLOCK.monotonic() >= deadline:
            raise MembershipRefused(
                f"the recovery is incomplete ({reason}). See `perdure cluster status`, then "
                "repeat the command"
            )


def _request(connect: Connect, method: str, query: dict[str, str], *, is_patient: bool) -> Document:
    """Sends a request to the admin API's recovery endpoint, and returns the response body.

    Nodes may restart during recovery. If ``is_patient`` is true, the resulting transient errors are
    retried for up to ``_STALLED_S`` seconds.
    """
    transient = (NodeUnreachable.code, MetadataUnavailable.code, PartitionUnavailable.code)
    deadline = _CLOCK.monotonic() + _STALLED_S
    while True:
        try:
            with closing(connect()) as client:
                return client.request(method, _PATH, query=query, timeout_s=_STALLED_S).document
        except (AdminApiError, NodeUnreachable) as failure:
            if not is_patient or failure.code not in transient or _CLOCK.monotonic() >= deadline:
                raise
        sleep(_RETRY_S)


def _print_next_steps(config: Config, names: list[str], done: Document) -> None:
    from perdure.node.bootstrap.advertised_address import advertised_addresses

    without = f" without {', '.join(names)}" if names else ""
    print_message(f"The cluster is serving{without}.")
    if done.get("replication") == 1:
        print_warning("records have only one copy until you add a node")
    if not names:
        return
    start = "start it with an empty data directory"
    if config.cluster.members and config.node_name not in dict(config.cluster.members):
        # If none of the configured members survived, their replacements would wait for each other
        # or form a new cluster. Point them at this node instead.
        member = f"{config.node_name}={advertised_addresses(config).fabric}"
        start += f" and `--set cluster.members={member}`,"
    print_message(f"To bring a machine back, {start} and run `perdure nodes replace {names[0]}`.")
