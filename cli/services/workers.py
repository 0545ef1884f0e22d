"""``perdure workers``: lists the connected workers."""

import click

from perdure.cli.admin_client import Document, rows_of
from perdure.cli.options import CliContext, CommandGroup, admin_options
from perdure.cli.output import emit_rows, print_message

_NONE = (
    "No workers are connected. Start one with `perdure run shop.py --connect URL`. Services "
    "that are registered by URL aren't workers: see `perdure deployments list`."
)


@click.group(cls=CommandGroup)
def workers() -> None:
    """Inspect connected workers."""


@workers.command("list")
@admin_options
def list_(context: CliContext) -> None:
    """List connected workers with their zone, slots in use, oldest step and last ping."""
    document = context.client.get("/perdure/workers")

    def show() -> None:
        if not document["workers"]:
            print_message(_NONE)
            return
        emit_rows(
            rows_of(document, "workers"),
            {
                "HOST": "host",
                "PID": "pid",
                "ZONE": lambda row: row.get("zone") or "-",
                "PROGRAM": lambda row: (
                    "(in the server)" if row.get("is_in_server") else row["program"]
                ),
                "VERSION": "version",
                "STATUS": _status,
                "SLOTS": _slots,
                "OLDEST STEP": _oldest_step,
                "LAST PING": "last_ping_at",
                "CONNECTED": "connected_at",
            },
        )

    context.emit(document, show)


def _status(row: Document) -> str:
    if not row.get("is_responsive"):
        return "unresponsive"
    return "draining" if row.get("is_draining") else "active"


def _slots(row: Document) -> str | None:
    if "running_steps" not in row:
        return None
    limit = f"/{row['concurrency']}" if "concurrency" in row else ""
    services = rows_of(row, "services") if "services" in row else []
    own = (f"{each['name']} {each['running_steps']}/{each['concurrency']}" for each in services)
    return ", ".join([f"{row['running_steps']}{limit}", *own])


def _oldest_step(row: Document) -> str | None:
    step = row.get("oldest_step")
    return f"{step['name']} since {step['since']}" if isinstance(step, dict) else None
