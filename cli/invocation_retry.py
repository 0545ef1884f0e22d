"""``perdure invocations retry``: retries failed invocations, each at most once."""

from collections import Counter

import click

from perdure.cli.admin_client import Document, rows_of
from perdure.cli.invocation_selection import Selection, filters, label_option
from perdure.cli.node_release import check_release
from perdure.cli.options import CliContext, admin_options, confirm, confirm_option, identifier
from perdure.cli.output import print_error, print_message
from perdure.core.clock import SystemClock
from perdure.core.durations import parse_duration
from perdure.core.limits import BATCH_INVOCATIONS_MAX
from perdure.core.timestamps import format_time


@click.command()
@click.argument("ids", metavar="[ID...]", type=identifier, nargs=-1)
@click.option("--service", metavar="NAME", help="Select invocations of this service.")
@click.option("--handler", metavar="NAME", help="Select invocations of this handler.")
@click.option("--key", metavar="KEY", help="Select invocations with this object or workflow key.")
@click.option(
    "--status",
    type=click.Choice(("failed", "cancelled", "killed"), case_sensitive=False),
    multiple=True,
    help="Select invocations with this outcome. May be repeated.  [default: failed]",
)
@click.option(
    "--since",
    metavar="DURATION",
    help="Select invocations that finished within this period, such as 2h or 1d.",
)
@label_option
@confirm_option
@admin_options
def retry(
    context: CliContext,
    ids: tuple[str, ...],
    status: tuple[str, ...],
    since: str | None,
    label: tuple[str, ...],
    yes: bool,
    **target: str | None,
) -> None:
    """Retry failed invocations from the start, on the latest code.

    Pass invocation ids, or select invocations with the filter options. Each invocation is retried
    at most once, so it is safe to run the command again.
    """
    query = filters(target["service"], target["handler"], target["key"], status, label)
    if since is not None:
        query["completed_after"] = _time_before(since)
    if bool(ids) == bool(query):
        raise click.UsageError("pass either invocation ids or filters such as --since")
    check_release(context, "retry")
    chosen = [*ids]
    if not ids:
        chosen = Selection(ids=(), query={"result": "failed", **query}).find(context, "retry")
        if chosen:
            confirm(f"Retry up to {len(chosen)} invocations from the start?", yes)
    found: dict[str, list[Document]] = {"succeeded": [], "skipped": [], "failed": []}
    callers: set[str] = set()
    for start in range(0, len(chosen), BATCH_INVOCATIONS_MAX):
        body: Document = {"invocation_ids": chosen[start : start + BATCH_INVOCATIONS_MAX]}
        path = "/internal/invocations_batch_operations/retry"
        response = context.client.request("POST", path, body).document
        for name, rows in found.items():
            rows.extend(rows_of(response, name))
        callers.update(str(row["caller_id"]) for row in rows_of(response, "pending_callers"))
    unselected = sorted(callers.difference(chosen))
    for row in found["failed"]:
        print_error(str(row["error"]), None, where=str(row["invocation_id"]))

    def show() -> None:
        print_message(f"retry: {len(found['succeeded'])} of {len(chosen)} started")
        for reason, count in Counter(row["reason"] for row in found["skipped"]).items():
            print_message(f"{count} skipped: {reason}")
            for row in found["skipped"]:
                if row["reason"] == reason and row.get("needs_review"):
                    print_message(f"  {row['invocation_id']}")
        if unselected:
            print_message("Some calls are repeated only if you also retry their callers:")
            print_message(f"perdure invocations retry {' '.join(unselected)}")

    advice = {"unselected_callers": unselected} if unselected else {}
    context.emit({"operation": "retry", **found, **advice}, show)
    if found["failed"]:
        raise click.exceptions.Exit(1)


def _time_before(duration: str) -> str:
    try:
        return format_time(max(SystemClock().now_ms() - parse_duration(duration), 0))
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--since") from error
