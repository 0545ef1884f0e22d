"""``perdure services``: shows, configures, pauses and resumes services."""

from typing import cast

import click

from perdure.cli.admin_client import Document, path_to, rows_of
from perdure.cli.options import CliContext, CommandGroup, admin_options, identifier
from perdure.cli.output import emit_facts, emit_rows, print_message
from perdure.cli.services.service_statistics import stats

# The admin API's fields for a service's settings, in display order.
_OVERRIDABLE = (
    "public",
    "idempotency_retention",
    "workflow_completion_retention",
    "journal_retention",
    "inactivity_timeout",
    "abort_timeout",
)
_SETTINGS = (*_OVERRIDABLE, "enable_lazy_state", "retry_policy")

_AT = "/services"


@click.group(cls=CommandGroup)
def services() -> None:
    """Inspect, configure and pause services."""


@services.command("list")
@admin_options
def list_(context: CliContext) -> None:
    """List services and their handlers."""
    document = context.client.get(_AT)

    def show() -> None:
        rows = sorted(rows_of(document, "services"), key=lambda row: str(row.get("name")))
        emit_rows(
            rows,
            {
                "SERVICE": "name",
                "TYPE": "ty",
                "REVISION": "revision",
                "DEPLOYMENT": "deployment_id",
                "PUBLIC": "public",
                **({"PAUSED": _paused_part} if any(map(_paused_part, rows)) else {}),
                "HANDLERS": lambda row: ", ".join(
                    str(each.get("name")) for each in rows_of(row, "handlers")
                ),
            },
        )

    context.emit(document, show)


@services.command()
@click.argument("name", metavar="SERVICE", type=identifier)
@admin_options
def describe(context: CliContext, name: str) -> None:
    """Show a service, its settings and its handlers."""
    document = context.client.get(path_to(_AT, name))

    def show() -> None:
        emit_facts(
            [
                ("service", document.get("name")),
                ("type", document.get("ty")),
                *(
                    ("paused", f"{each['target']} since {each['since']}")
                    for each in rows_of(document, "pauses")
                ),
                ("revision", document.get("revision")),
                ("deployment", document.get("deployment_id")),
                ("documentation", document.get("documentation")),
                ("metadata", document.get("metadata")),
                *_settings(document),
            ]
        )
        click.echo()
        emit_rows(
            rows_of(document, "handlers"),
            {
                "HANDLER": "name",
                "TYPE": "ty",
                "INPUT": "input_description",
                "OUTPUT": "output_description",
                "PUBLIC": "public",
            },
        )

    context.emit(document, show)


services.add_command(stats)


@services.command()
@click.argument("target", metavar="SERVICE[/HANDLER]", type=identifier)
@admin_options
def pause(context: CliContext, target: str) -> None:
    """Stop running a service or a handler until you resume it.

    Calls are still accepted, but no attempt starts. Running attempts stop after their current
    steps. Deadlines keep running. The pause survives restarts and deploys.
    """
    document = context.client.request("POST", _action_path(target, "pause")).document
    message = (
        f"Paused {target}. Running steps will finish, and all other work waits for "
        f"`perdure services resume {target}`."
    )
    context.emit(document, lambda: print_message(message))


@services.command()
@click.argument("target", metavar="SERVICE[/HANDLER]", type=identifier)
@admin_options
def resume(context: CliContext, target: str) -> None:
    """Resume a paused service or handler.

    Resuming a service also resumes any of its handlers that were paused separately.
    """
    document = context.client.request("POST", _action_path(target, "resume")).document
    resumed = ", ".join(str(each["target"]) for each in rows_of(document, "resumed"))
    message = f"Resumed {resumed}." if resumed else f"{target} is not paused."
    context.emit(document, lambda: print_message(message))


@services.group(cls=CommandGroup)
def config() -> None:
    """View and change a service's settings."""


@config.command()
@click.argument("name", metavar="SERVICE", type=identifier)
@admin_options
def view(context: CliContext, name: str) -> None:
    """Show a service's settings."""
    document = context.client.get(path_to(_AT, name))
    settings = {key: document[key] for key in (*_SETTINGS, "overrides") if key in document}
    context.emit(settings, lambda: emit_facts(_settings(document)))


@config.command()
@click.argument("name", metavar="SERVICE", type=identifier)
@click.option(
    "--public/--private", "public", default=None, help="Allow or reject calls through the ingress."
)
@click.option(
    "--idempotency-retention",
    metavar="DURATION",
    help="How long to retain the results of calls with an idempotency key, such as 1d.",
)
@click.option(
    "--workflow-completion-retention",
    metavar="DURATION",
    help="How long to retain completed workflows, such as 7d.",
)
@click.option(
    "--journal-retention",
    metavar="DURATION",
    help="How long to retain the journals of completed invocations, such as 1d. Use 0s to retain "
    "none.",
)
@click.option(
    "--inactivity-timeout",
    metavar="DURATION",
    help="How long an attempt can be inactive before it is asked to suspend, such as 5m.",
)
@click.option(
    "--abort-timeout",
    metavar="DURATION",
    help="How long to wait after the inactivity timeout before aborting the attempt, such as 10m.",
)
@admin_options
def patch(context: CliContext, name: str, **settings: bool | str | None) -> None:
    """Override a service's settings.

    Settings that you omit are left unchanged. Overrides survive deploys of workers, until you reset
    them. For a service at an address, all but --private last until it is registered again.
    """
    body: Document = {key: value for key, value in settings.items() if value is not None}
    if not body:
        raise click.UsageError("pass at least one setting to change")
    response = context.client.request("PATCH", path_to(_AT, name), body)
    context.emit(response.document, lambda: emit_facts(_settings(response.document)))
    print_message(f"Updated {name}.")


@config.command()
@click.argument("name", metavar="SERVICE", type=identifier)
@click.option(
    "--setting",
    type=click.Choice([key.replace("_", "-") for key in _OVERRIDABLE]),
    help="Reset only this setting.",
)
@admin_options
def reset(context: CliContext, name: str, setting: str | None) -> None:
    """Remove a service's overrides, so that its code applies again."""
    path = path_to("/perdure/services", name, "overrides")
    query = {"setting": setting.replace("-", "_")} if setting else {}
    response = context.client.request("DELETE", path, query=query)
    context.emit(response.document, lambda: emit_facts(_settings(response.document)))
    print_message(f"Reset {name}.")


def _action_path(target: str, action: str) -> str:
    match target.split("/"):
        case [service]:
            return path_to("/perdure/services", service, action)
        case [service, handler] if service and handler:
            return path_to("/perdure/services", service, "handlers", handler, action)
        case _:
            raise click.UsageError(f"expected SERVICE or SERVICE/HANDLER, but got {target!r}")


def _paused_part(service: Document) -> str | None:
    handlers = [str(each["target"]).partition("/")[2] for each in rows_of(service, "pauses")]
    return "all handlers" if "" in handlers else ", ".join(handlers) or None


def _settings(document: Document) -> list[tuple[str, object]]:
    facts = [(key.replace("_", " "), document.get(key)) for key in _SETTINGS]
    overrides = ", ".join(cast("list[str]", document.get("overrides", [])))
    return [*facts, ("overrides", overrides.replace("_", "-") or None)]
