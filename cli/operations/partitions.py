"""``perdure partitions``: shows partitions and replicas, and moves leaders."""

import click

from perdure.cli.admin_client import rows_of
from perdure.cli.operations.cluster import emit_partitions
from perdure.cli.options import CliContext, CommandGroup, admin_options
from perdure.cli.output import emit_table, print_message


@click.group(cls=CommandGroup)
def partitions() -> None:
    """Inspect partitions and control their leaders."""


@partitions.command("list")
@admin_options
def list_(context: CliContext) -> None:
    """List partitions with their leaders and replicas."""
    document = context.client.get("/perdure/partitions")
    context.emit(document, lambda: emit_partitions(rows_of(document, "partitions")))


@partitions.command()
@click.argument("partition", type=click.IntRange(0))
@admin_options
def describe(context: CliContext, partition: int) -> None:
    """Show a partition and its replicas."""
    document = context.client.get(f"/perdure/partitions/{partition}")

    def show() -> None:
        emit_partitions([document])
        click.echo()
        emit_table(
            ["REPLICA", "ROLE", "APPLIED", "DURABLE", "LAG"],
            (
                [row.get(key) for key in ("node", "role", "applied_lsn", "durable_lsn")]
                + [row.get("lag_records")]
                for row in rows_of(document, "replicas")
            ),
        )

    context.emit(document, show)


@partitions.command()
@click.argument("partition", type=click.IntRange(0), required=False)
@admin_options
def replicas(context: CliContext, partition: int | None) -> None:
    """List replicas with their roles, log positions and lag.

    Lists the replicas of all partitions unless you pass PARTITION.
    """
    path = "/perdure/partitions" if partition is None else f"/perdure/partitions/{partition}"
    document = context.client.get(path)
    rows = rows_of(document, "partitions") if partition is None else [document]

    def show() -> None:
        emit_table(
            ["PARTITION", "NODE", "ROLE", "EPOCH", "APPLIED", "DURABLE", "TRIM", "LAG"],
            (
                [
                    row.get("partition"),
                    f"{replica.get('node')}{' (joining)' * bool(replica.get('is_coming'))}",
                    replica.get("role"),
                    row.get("epoch"),
                    replica.get("applied_lsn"),
                    replica.get("durable_lsn"),
                    row.get("trim_lsn"),
                    replica.get("lag_records", "-"),
                ]
                for row in rows
                for replica in rows_of(row, "replicas")
            ),
        )

    context.emit({"partitions": rows}, show)


@partitions.command()
@click.argument("partition", type=click.IntRange(0))
@click.option("--to", required=True, metavar="NODE", help="Node to make the leader.")
@admin_options
def lead(context: CliContext, partition: int, to: str) -> None:
    """Transfer leadership of a partition to another node.

    Calls are not interrupted. The cluster may move the leader again to balance load; use
    `perdure partitions pin` to prevent that.
    """
    response = context.client.request(
        "PATCH", f"/perdure/partitions/{partition}/lead", None, {"to": to}
    )
    context.emit(response.document, lambda: emit_partitions([response.document]))
    if response.status != 200:
        print_message(
            f"{to} isn't the leader yet. Check again shortly, and look at both nodes' logs if "
            "nothing changes."
        )


@partitions.command()
@click.argument("partition", type=click.IntRange(0))
@click.option("--to", required=True, metavar="NODE", help="Node to prefer as the leader.")
@admin_options
def pin(context: CliContext, partition: int, to: str) -> None:
    """Make a node the leader of a partition whenever it is available."""
    _change(context, partition, "pin", {"to": to})


@partitions.command()
@click.argument("partition", type=click.IntRange(0))
@admin_options
def unpin(context: CliContext, partition: int) -> None:
    """Remove a partition's preferred leader."""
    _change(context, partition, "unpin")


@partitions.command()
@click.argument("partition", type=click.IntRange(0))
@admin_options
def freeze(context: CliContext, partition: int) -> None:
    """Keep a partition's current leader in place unless it fails."""
    _change(context, partition, "freeze")


@partitions.command()
@click.argument("partition", type=click.IntRange(0))
@admin_options
def unfreeze(context: CliContext, partition: int) -> None:
    """Allow the cluster to move a partition's leader again to balance load."""
    _change(context, partition, "unfreeze")


def _change(
    context: CliContext, partition: int, verb: str, query: dict[str, str] | None = None
) -> None:
    path = f"/perdure/partitions/{partition}/{verb}"
    document = context.client.request("PATCH", path, None, query).document
    context.emit(document, lambda: emit_partitions([document]))
