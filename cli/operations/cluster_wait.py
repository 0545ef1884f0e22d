"""``perdure cluster wait``: waits until it is safe to restart the next node."""

import threading
from collections.abc import Iterator
from typing import Any

import click

from perdure.cli.admin_client import AdminClient
from perdure.cli.errors import AdminApiError
from perdure.cli.exit_codes import FAILED
from perdure.cli.options import CliContext, admin_options, duration
from perdure.cli.output import emit_json, plain, print_error, print_message
from perdure.core.clock import SystemClock
from perdure.core.durations import format_duration
from perdure.core.errors import NodeUnreachable
from perdure.core.limits import FD_ISOLATED_TICKS, FD_TICK_MS, REPLICA_LAG_RECORDS_MAX

_POLL_S = 0.5
# Nodes older than 0.7.0 don't report unresponsive peers. Their status must therefore stay healthy
# for as long as the failure detector needs to notice a node that has just stopped.
_OLD_NODE_SETTLE_S = FD_ISOLATED_TICKS * FD_TICK_MS / 1000


@click.command()
@click.option(
    "--timeout",
    metavar="DURATION",
    default="10m",
    show_default=True,
    callback=duration,
    help="How long to wait. Use 0 to check only once.",
)
@admin_options
def wait(context: CliContext, timeout: int) -> None:
    """Wait until it is safe to restart the next node.

    A restart is safe when there is no critical problem, every node that the cluster relies on is
    up and has caught up, and the metadata and all partitions would keep working without any one
    machine. Other warnings and an unfinished upgrade don't count. On a single node, this waits
    until the node is serving.

    Run it after each restart in a rolling update. If the node that you ask is still starting, the
    command waits for that too. Exits with code 1 if the timeout passes.
    """
    clock = SystemClock()
    deadline = clock.monotonic() + timeout / 1000
    unsafe_at, shown = clock.monotonic(), list[str]()
    while True:
        blockers, settle_s = _read_blockers(context.client, clock.monotonic() >= deadline)
        now = clock.monotonic()
        if blockers:
            if now >= deadline:
                break
            for blocker in blockers:
                if blocker not in shown:
                    print_message(f"Waiting: {plain(blocker)}")
            unsafe_at, shown = now, blockers
        elif now - unsafe_at >= settle_s:
            break
        threading.Event().wait(_POLL_S)
    if context.as_json:
        emit_json({"is_safe": not blockers, "restart_blockers": blockers})
    elif not blockers:
        click.echo("It is safe to restart a node.")
    if blockers:
        after = f" after {format_duration(timeout)}" if timeout else ""
        print_error(
            f"it is not safe to restart a node{after}: {plain('; '.join(blockers))}",
            advice="see `perdure cluster status`",
        )
        raise click.exceptions.Exit(FAILED)


def _read_blockers(client: AdminClient, is_last_try: bool) -> tuple[list[str], float]:
    """Asks the node what currently prevents a safe restart. Returns ``(reasons, settle_s)``.

    A restart is safe once ``reasons`` has stayed empty for ``settle_s`` seconds, which is 0 unless
    the node is too old to report the reasons itself. A connection or server error counts as a
    reason, but is raised if ``is_last_try`` is true.
    """
    try:
        status: Any = client.get("/perdure/cluster")
    except (NodeUnreachable, AdminApiError) as error:
        if client.switch_to_socket():  # A node creates its socket late in its startup.
            return _read_blockers(client, is_last_try)
        if is_last_try or (isinstance(error, AdminApiError) and error.status < 500):
            raise
        return [f"the node at {client.url} is not responding"], 0
    if "restart_blockers" in status:
        return status["restart_blockers"], 0
    return list(dict.fromkeys(_blockers_of_old_node(status))), _OLD_NODE_SETTLE_S


def _blockers_of_old_node(status: Any) -> Iterator[str]:
    """Yields the reasons why a restart is unsafe, inferred from a pre-0.7.0 node's cluster status.

    Newer nodes report them directly, in ``restart_blockers``.
    """
    yield from (each["what"] for each in status["problems"] if each["severity"] == "critical")
    if status["is_single_node"]:
        return
    for node in status["nodes"]:
        if node["state"] != "alive" and node["storage"] != "disabled":
            yield f"{node['name']} is {node['state'].replace('_', ' ')}"
        elif node["is_disk_unfit"]:
            yield f"the disk of {node['name']} is full or not responding"
    if 0 < sum(node["metadata"] == "voter" for node in status["nodes"]) < 3:
        yield "restarting a voter would lose the metadata quorum"
    storing = {node["name"] for node in status["nodes"] if node["storage"] == "read_write"}
    for part in status["partitions"]:
        replicas = [replica for replica in part["replicas"] if not replica["is_coming"]]
        if len(replicas) < 2 or len(storing.intersection(part["nodeset"])) <= status["replication"]:
            yield "restarting a node would stop some partitions"
        for replica in replicas:
            is_behind = replica.get("lag_records", 0) >= REPLICA_LAG_RECORDS_MAX
            if is_behind or replica["role"] not in ("leader", "follower"):
                yield f"{replica['node']} is catching up"
