"""``perdure check``: checks that new code is compatible with in-flight invocations."""

import asyncio
import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import click

from perdure.cli.admin_client import DEPLOYMENTS
from perdure.cli.completion import complete_file
from perdure.cli.options import (
    ADMIN_URL_HELP,
    ADMIN_VARIABLES,
    ca_file_option,
    check_url,
    open_client_of,
)
from perdure.cli.output import emit_json, print_message, style

if TYPE_CHECKING:  # imported lazily at runtime, so that other commands start faster
    from perdure.cli.journals import JournalClient
    from perdure.embed.check.fetching import Skipped
    from perdure.embed.check.journals import Comparison, Difference
    from perdure.sdk.serving.app import App

_TRACES_OFF = "OTEL_SDK_DISABLED"


@contextmanager
def without_traces() -> Iterator[None]:
    """Disables trace export, so that replays don't show up in production traces."""
    before = os.environ.get(_TRACES_OFF)
    os.environ[_TRACES_OFF] = "true"
    try:
        yield
    finally:
        if before is None:
            del os.environ[_TRACES_OFF]
        else:
            os.environ[_TRACES_OFF] = before


@contextmanager
def _without_output() -> Iterator[None]:
    """Suppresses the handlers' stdout and logging, which every replay would repeat."""
    level = logging.root.manager.disable
    logging.disable()
    try:
        with Path(os.devnull).open("w") as nowhere, redirect_stdout(nowhere):
            yield
    finally:
        logging.disable(level)


@click.command()
@click.argument("program", metavar="FILE|MODULE[:APP]", shell_complete=complete_file)
@click.option(
    "--server",
    "--admin-url",
    metavar="URL",
    envvar=ADMIN_VARIABLES,
    callback=check_url,
    help=ADMIN_URL_HELP,
)
@ca_file_option
@click.option(
    "--save",
    type=click.Path(path_type=Path, file_okay=False),
    help="Save the journals to this directory, for use with `durable.replay` in tests.",
)
@click.option(
    "--allow-skipped", is_flag=True, help="Succeed even if some journals can't be fetched."
)
@click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
@without_traces()
def check(
    program: str,
    server: str | None,
    ca_file: Path | None,
    save: Path | None,
    allow_skipped: bool,
    as_json: bool,
) -> int:
    """Check that new code is compatible with in-flight invocations.

    Fetches the journals of in-flight invocations and replays them locally against your program,
    without running any steps. Pass a file (`shop.py`), a module (`shop`) or an App in a module
    (`shop:app`).

    Exits with code 1 if an invocation couldn't continue or couldn't be checked, or if the new code
    would break existing callers.
    """
    from perdure.cli import check_seeds
    from perdure.cli.journals import JournalClient
    from perdure.embed.check.interfaces import find_changes
    from perdure.embed.check.journals import Comparison
    from perdure.embed.check.set_order import SetOrderProbe

    if check_seeds.has_fixed_seed():
        return check_seeds.rerun_with_random_seed(click.get_current_context())
    probe = SetOrderProbe(program)
    app = _load(program)
    comparison = Comparison(app)
    admin = open_client_of(JournalClient, server, ca_file)
    try:
        services = cast("list[Any]", admin.get("/services")["services"])
        deployments = cast("list[Any]", admin.get(DEPLOYMENTS)["deployments"])
        with _without_output():
            skipped = asyncio.run(_compare(comparison, admin, set(app.services), save))
        if comparison.differences:
            probe.add_hints(comparison, check_seeds.find_worker_seeds(admin))
    finally:
        admin.close()
    changes = find_changes(app, services, deployments)
    count, differences = comparison.count, comparison.differences
    if as_json:
        fields = ("target", "count", "example", "is_harmless", "text", "hint")
        shown = [{name: getattr(each, name) for name in fields} for each in differences]
        emit_json(
            {
                "journals": count,
                "differences": shown,
                "changes": changes,
                "skipped": [each._asdict() for each in skipped],
            }
        )
    else:
        _show(count, differences, changes, skipped)
    if skipped and not allow_skipped:
        print_message("Some invocations couldn't be checked. Pass --allow-skipped to ignore them.")
        return 1
    return int(bool(changes) or not all(each.is_harmless for each in differences))


def _load(program: str) -> "App":
    from perdure.embed.check.interfaces import find_refusal
    from perdure.sdk.serving.program import UnusableProgram, load_for_command

    try:
        app = load_for_command(program)
    except UnusableProgram as error:
        raise click.ClickException(str(error)) from None
    if refusal := find_refusal(app):
        raise click.ClickException(refusal)
    return app


async def _compare(
    comparison: "Comparison", admin: "JournalClient", services: set[str], save: Path | None
) -> "list[Skipped]":
    """Fetches and replays the journals of the given services' in-flight invocations.

    The results accumulate in ``comparison``. If ``save`` is given, the journals are also written to
    that directory. Returns the invocations whose journals couldn't be fetched.
    """
    from perdure.cli.journals import JournalSource
    from perdure.embed.check import journals
    from perdure.embed.check.fetching import IN_FLIGHT, fetch_journals
    from perdure.sdk.errors import TerminalError

    skipped: list[Skipped] = []
    source = JournalSource(admin)
    try:
        async for invocation, recording in fetch_journals(source, IN_FLIGHT, skipped.append):
            if recording.service in services:
                if save is not None:
                    journals.save(save, invocation, recording)
                await comparison.add(invocation, recording)
    except TerminalError as error:
        raise click.ClickException(f"can't fetch journals from {admin.url}: {error}") from error
    except OSError as error:
        raise click.ClickException(f"can't write to {save}: {error.strerror}") from error
    return [each for each in skipped if each.service in services]


def _show(
    count: int, differences: "list[Difference]", changes: list[str], skipped: "list[Skipped]"
) -> None:
    from perdure.embed.check.journals import describe

    for difference in differences:
        click.echo(f"{describe(difference)}\n")
    if changes:
        click.echo("These changes would break existing callers:")
        for change in changes:
            click.echo(f"  {change}")
        click.echo("")
    if any(not each.is_harmless for each in differences):
        print_message(
            'Keep the old steps, or branch with perdure.changed("..."). Alternatively, keep '
            "the old deployment running until these invocations finish."
        )
    for each in skipped:
        text = f"{each.service}/{each.handler}: {each.invocation} was not checked: {each.reason}"
        print_message(style(text, "yellow"))
    total = count + len(skipped)
    if total == 0:
        print_message("These services have no in-flight invocations.")
        return
    noun = "invocation" if total == 1 else "invocations"
    broken = sum(each.count for each in differences if not each.is_harmless)
    text = f"{count - broken} of {total} in-flight {noun} can continue with this code."
    if skipped:
        text += f" {len(skipped)} could not be checked."
    print_message(style(text, "red" if broken else "yellow" if skipped else "green"))
