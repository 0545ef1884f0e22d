"""``perdure deployments``: registers, lists and removes service deployments."""

from typing import cast

import click
import msgspec

from perdure.cli.admin_client import DEPLOYMENTS, Document, path_to, rows_of
from perdure.cli.options import (
    CliContext,
    CommandGroup,
    admin_options,
    confirm,
    confirm_option,
    identifier,
    pairs,
)
from perdure.cli.output import emit_facts, emit_rows, print_message
from perdure.cli.running.deploy_watch import DeployWatch, show_watched, watch_period
from perdure.cli.running.rollback import program_option
from perdure.core.http_urls import complete_http_url
from perdure.core.secret import redact_refused

_PROGRAM = "perdure.program"
"""The metadata key that marks deployments whose workers connect to the server."""


@click.group(cls=CommandGroup)
def deployments() -> None:
    """Register and manage deployments."""


@deployments.command()
@click.argument("address", metavar="URL|ARN")
@click.option(
    "--force", is_flag=True, help="Rediscover the services if the address is already registered."
)
@click.option(
    "--breaking", is_flag=True, help="Allow breaking changes, such as changing a service's type."
)
@click.option("--dry-run", is_flag=True, help="Show the services without registering them.")
@click.option(
    "--use-http1.1",
    "use_http_11",
    is_flag=True,
    help="Use HTTP/1.1 instead of HTTP/2 to call the services.",
)
@click.option(
    "--assume-role-arn", metavar="ARN", help="IAM role to assume when invoking the Lambda function."
)
@click.option(
    "--extra-header",
    "headers",
    multiple=True,
    metavar="NAME=VALUE",
    callback=pairs,
    help="Header to send with every request to the deployment. May be repeated.",
)
@click.option(
    "--metadata",
    multiple=True,
    metavar="NAME=VALUE",
    callback=pairs,
    help="Metadata to store with the deployment. May be repeated.",
)
@admin_options
def register(
    context: CliContext,
    address: str,
    force: bool,
    breaking: bool,
    dry_run: bool,
    use_http_11: bool,
    assume_role_arn: str | None,
    headers: dict[str, str],
    metadata: dict[str, str],
) -> None:
    """Register the services at a URL or in an AWS Lambda function.

    The node must be able to reach URL, whose scheme defaults to `http://`. An ARN must include a
    version or an alias. If the address is already registered, nothing changes unless you pass
    --force.
    """
    body: Document = {"force": force, "breaking": breaking, "dry_run": dry_run}
    body.update(_address(address, use_http_11, assume_role_arn))
    if headers:
        body["additional_headers"] = headers
    if metadata:
        body["metadata"] = metadata
    response = context.client.request("POST", "/deployments", body)

    context.emit_rows(
        response.document,
        "services",
        {
            "SERVICE": "name",
            "TYPE": "ty",
            "REVISION": "revision",
            "HANDLERS": lambda service: ", ".join(
                str(each.get("name")) for each in rows_of(service, "handlers")
            ),
        },
    )
    print_message(_outcome(response.status, response.document, force, dry_run))


@deployments.command("list")
@admin_options
def list_(context: CliContext) -> None:
    """List deployments with their services and connected workers."""
    document = context.client.get(DEPLOYMENTS)
    _add_programs(context, rows_of(document, "deployments"))

    def show() -> None:
        emit_rows(
            sorted(rows_of(document, "deployments"), key=lambda row: str(row.get("created_at"))),
            {
                "ID": "id",
                "ADDRESS": _address_of,
                "PROTOCOL": _protocol,
                "SERVICES": _services,
                "PROCESSES": _process_count,
                "SDK": "sdk_version",
                "CREATED": "created_at",
            },
        )

    context.emit(document, show)


@deployments.command()
@click.argument("deployment_id", metavar="ID", type=identifier)
@admin_options
def describe(context: CliContext, deployment_id: str) -> None:
    """Show a deployment, its services and the number of invocations pinned to it."""
    uses = context.client.get(path_to("/perdure/deployments", deployment_id))
    document = {**context.client.get(path_to(DEPLOYMENTS, deployment_id)), **uses}
    _add_programs(context, [document])

    def show() -> None:
        latest_of = cast(list[str], uses.get("latest_of") or [])
        emit_facts(
            [
                ("id", document.get("id")),
                ("address", _address_of(document)),
                ("processes", _processes(document)),
                ("protocol", _protocol(document)),
                ("role", document.get("assume_role_arn")),
                ("service protocol", _protocol_range(document)),
                ("SDK", document.get("sdk_version")),
                ("created", document.get("created_at")),
                ("headers", ", ".join(cast(Document, document.get("additional_headers") or {}))),
                ("metadata", document.get("metadata")),
                ("services", _services(document)),
                ("serves new calls to", ", ".join(latest_of)),
                ("pinned invocations", uses.get("pinned_invocations")),
            ]
        )

    context.emit(document, show)


@deployments.command()
@click.argument("deployment_id", metavar="ID", type=identifier)
@click.option("--force", is_flag=True, help="Remove the deployment even if it is still in use.")
@confirm_option
@admin_options
def remove(context: CliContext, deployment_id: str, force: bool, yes: bool) -> None:
    """Remove a deployment.

    Fails if the deployment still receives new calls or has invocations pinned to it. If you pass
    --force, new calls go to each service's previous deployment, if it has one. Pinned invocations
    can't continue: either cancel them, or pause them and resume them on another deployment.
    """
    path = path_to(DEPLOYMENTS, deployment_id)
    document = context.client.get(path)
    _add_programs(context, [document])
    confirm(f"Remove {_address_of(document)} ({deployment_id})?", yes)
    context.remove(deployment_id, path, {"force": str(force).lower()})


@deployments.command()
@click.argument("duration_ms", metavar="DURATION", callback=watch_period)
@program_option
@admin_options
def watch(context: CliContext, duration_ms: int, program: str | None) -> None:
    """Watch a new version, and roll it back if it fails more often than the last good one.

    Run this right after a deploy, with a DURATION such as 5m. It exits with 1 if the version is
    failing, even if the old code is gone and can't be restored.
    """
    watched = DeployWatch(context.client, program or "").run(duration_ms)
    context.emit(msgspec.to_builtins(watched), lambda: show_watched(watched))
    raise click.exceptions.Exit(watched.exit_code)


def _add_programs(context: CliContext, rows: list[Document]) -> None:
    """Fetches each deployment's program name, version and workers, and adds them to its row.

    This applies only to deployments whose workers connect to the server. Those registered by URL or
    ARN are left unchanged.
    """
    programs = [row for row in rows if _PROGRAM in cast(Document, row.get("metadata") or {})]
    if not programs:
        return
    uses = rows_of(context.client.get("/perdure/deployments"), "deployments")
    known = {use.get("id"): use for use in uses}
    for row in programs:
        use = known.get(row.get("id"), {})
        row.update({name: use[name] for name in ("program", "version", "processes") if name in use})


def _address_of(row: Document) -> object:
    if row.get("program"):
        return f"{row['program']}, version {row.get('version')}"
    return row.get("uri") or row.get("arn")


def _process_count(row: Document) -> str:
    found = rows_of(row, "processes")
    if not found:
        return "no process is connected" if row.get("program") else ""
    machines = ", ".join(sorted({str(each.get("machine")) for each in found}))
    return f"{len(found)} on {machines} since {found[0].get('since')}"


def _processes(row: Document) -> str:
    found = [
        f"{each.get('machine')} (pid {each.get('pid')}) since {each.get('since')}"
        for each in rows_of(row, "processes")
    ]
    return ", ".join(found) or _process_count(row)


def _address(address: str, use_http_11: bool, assume_role_arn: str | None) -> Document:
    if address.startswith("arn:"):
        if use_http_11:
            raise click.UsageError("--use-http1.1 can only be used with a URL")
        role: Document = {"assume_role_arn": assume_role_arn} if assume_role_arn else {}
        return {"arn": address, **role}
    if assume_role_arn is not None:
        raise click.UsageError("--assume-role-arn can only be used with an AWS Lambda ARN")
    try:
        return {"uri": complete_http_url(address), "use_http_11": use_http_11}
    except ValueError as error:
        raise click.UsageError(f"{redact_refused(address)!r}: {error}") from error


def _services(row: Document) -> str:
    services = rows_of(row, "services")
    return ", ".join(f"{each.get('name')} (revision {each.get('revision')})" for each in services)


def _protocol(row: Document) -> str:
    if row.get("arn"):
        return "AWS Lambda"
    style = {"BidiStream": "bidirectional", "RequestResponse": "request/response"}
    parts = [row.get("http_version"), style.get(str(row.get("protocol_type")))]
    return ", ".join(str(part) for part in parts if part)


def _protocol_range(row: Document) -> str:
    return f"{row.get('min_protocol_version')} to {row.get('max_protocol_version')}"


def _outcome(status: int, document: Document, force: bool, dry_run: bool) -> str:
    deployment = document.get("id")
    if dry_run:
        return "Dry run: nothing was registered."
    if status == 201:
        return f"Registered as {deployment}."
    if force:
        return f"Registered again as {deployment}."
    return f"Already registered as {deployment}. Use --force to rediscover its services."
