"""``perdure cluster split``: increases the number of partitions in place."""

import threading
from collections.abc import Iterator

import click

from perdure.cli.admin_client import AdminClient, Document, rows_of
from perdure.cli.errors import AdminApiError
from perdure.cli.options import CliContext, admin_options, confirm, confirm_option, duration
from perdure.cli.output import plain, print_message
from perdure.core.errors import NodeUnreachable

_PATH = "/perdure/cluster/split"
_POLL_S = 0.5
_SILENT_POLLS_MAX = 1_200
_SETTLING_POLLS_MAX = 1_200
_SNAPSHOT_RETRIES = 60
_EFFECT = (
    "Every node restarts itself twice. Until the split is done, calls fail with status 503 or a "
    "refused connection, and can be retried. Acknowledged calls are preserved. The number of "
    "partitions can't be reduced later."
)


@click.command()
@click.option(
    "--partitions",
    type=int,
    help="New number of partitions. Must be a multiple of the current number.",
)
@click.option(
    "--timeout",
    default="2m",
    show_default=True,
    metavar="DURATION",
    callback=duration,
    help="Cancel the split and resume calls if a node is unavailable for this long. Allow for the "
    "workers' grace period.",
)
@click.option("--cancel", is_flag=True, help="Cancel the split that is in progress.")
@click.option("--dry-run", is_flag=True, help="Check that the split can start, but change nothing.")
@confirm_option
@admin_options
def split(
    context: CliContext,
    *,
    partitions: int | None,
    timeout: int,
    cancel: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Increase the number of partitions of a cluster or a single node.

    The nodes pause calls, split a final snapshot into a new generation of `snapshots.destination`,
    and continue from it. The node that you ask does the splitting: its data directory needs space
    for all tables plus twice the largest partition.

    The split continues if you interrupt this command. Run it again to follow the progress, or
    use `perdure cluster wait` while the nodes are restarting.
    """
    if cancel == (partitions is not None) or (cancel and dry_run):
        raise click.UsageError("specify either --partitions or --cancel")
    client = context.client
    if cancel:
        state = client.request("DELETE", _PATH).document
        is_cancelled = state.get("phase") == "cancelled"
        message = "The split is cancelled." if is_cancelled else "No split is in progress."
        context.emit(state, lambda: print_message(message))
        return
    query = {"partitions": str(partitions), "timeout_ms": str(timeout)}
    state = client.request("POST", _PATH, query={**query, "dry_run": "true"}).document
    if state.get("phase") == "none":
        print_message(f"This splits {state.get('partitions')} partitions into {partitions}.")
        print_message(_EFFECT)
        if not dry_run:
            confirm("Start the split?", yes)
            print_message("Taking a snapshot first, to shorten the pause…")
            _take_snapshot(client)
            client.request("POST", _PATH, query=query)
    if dry_run:
        context.emit(state, lambda: print_message("Nothing was changed."))
        return
    if state.get("phase") != "done":
        state = _follow(client)
    _wait_until_settled(client)
    context.emit(state, lambda: print_message(f"There are now {partitions} partitions."))


def _take_snapshot(client: AdminClient) -> None:
    """Takes a snapshot of all partitions ahead of the split, which shortens the downtime.

    Retries on status 503, which the node returns during a leader change or while another node is
    taking a snapshot.
    """
    for retries_left in range(_SNAPSHOT_RETRIES, -1, -1):
        try:
            client.request("POST", "/perdure/snapshots")
        except AdminApiError as error:
            if error.status != 503 or not retries_left:
                raise
        else:
            return
        threading.Event().wait(_POLL_S)


def _follow(client: AdminClient) -> Document:
    shown = ""
    for state in _poll(client, _PATH):
        phase, progress = (state.get("phase"), plain(state.get("progress"))) if state else ("", "")
        if state and phase == "done":
            return state
        if phase == "cancelled":
            raise click.ClickException(
                f"the split was cancelled, because {progress}. Calls resume with the old "
                "partitions, and nothing was lost. Run this command again to retry"
            )
        step = progress or ("waiting for the nodes to restart" if phase != "pausing" else shown)
        if step != shown:
            print_message(f"Calls are paused: {step}")
            shown = step
    raise click.ClickException(
        f"{client.url} has stopped responding: check the node's log, and then run this command "
        "again to follow the split"
    )


def _wait_until_settled(client: AdminClient) -> None:
    """Waits until every partition's leader and replicas are ready, and prints the progress.

    Other cluster problems are ignored.

    Raises:
        click.ClickException: The partitions didn't become ready in time.
    """
    shown = ""
    for _, status in zip(
        range(_SETTLING_POLLS_MAX), _poll(client, "/perdure/cluster"), strict=False
    ):
        partitions = rows_of(status or {}, "partitions")
        replicas = [each for row in partitions for each in rows_of(row, "replicas")]
        if status is None or any(row.get("leader") is None for row in partitions):
            step = "Calls are paused: starting the new partitions"
        elif any(
            each.get("is_coming")
            or each.get("role") not in ("leader", "follower")
            or not each.get("applied_lsn")
            for each in replicas
        ):
            step = "Calls have resumed: copying the new partitions to their replicas"
        else:
            return
        if step != shown:
            print_message(shown := step)
    raise click.ClickException(
        "the split is done, but some partitions aren't ready: check `perdure cluster status`"
    )


def _poll(client: AdminClient, path: str) -> Iterator[Document | None]:
    """Polls ``path`` and yields each response, or None while the node is unavailable.

    Stops after ``_SILENT_POLLS_MAX`` consecutive failures.
    """
    silent_polls = 0
    while silent_polls < _SILENT_POLLS_MAX:
        document = None
        try:
            document, silent_polls = client.get(path), 0
        except NodeUnreachable:
            silent_polls += 1
        except AdminApiError as error:
            if error.status not in (502, 503, 504):
                raise
            silent_polls += 1
        yield document
        threading.Event().wait(_POLL_S)
