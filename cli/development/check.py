"""``perdure check``: checks that new code is compatible with in-flight invocations."""

import asyncio
import logging
import os
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, redirect_stdout
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import click

from perdure.cli.admin_client import DEPLOYMENTS
from perdure.cli.completion import complete_file
from perdure.cli.errors import AdminApiError
from perdure.cli.options import (
    ADMIN_URL_HELP,
    ADMIN_VARIABLES,
    ca_file_option,
    check_url,
    open_client_of,
)
from perdure.cli.output import emit_json, plain, print_message

if TYPE_CHECKING:  # imported lazily at runtime, so that other commands start faster
    from perdure.cli.development.check_report import Report
    from perdure.cli.development.journals import JournalClient
    from perdure.embed.check.failures import FailureCheck
    from perdure.embed.check.server_check import Coverage
    from perdure.proto.check import Finding
    from perdure.sdk.serving.app import App
    from perdure.sdk.serving.check.checker import Checker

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
@click.option(
    "--strict", is_flag=True, help="Also fail if arguments differ from the recorded ones."
)
@click.option(
    "--sample",
    metavar="N",
    type=click.IntRange(min=1),
    help="Check at most N invocations of each handler, and N state values of each service.",
)
@click.option(
    "--version",
    help="The version of this code, if you pass one to your workers. Defaults to a hash of it.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
@without_traces()
def check(
    program: str,
    server: str | None,
    ca_file: Path | None,
    save: Path | None,
    allow_skipped: bool,
    strict: bool,
    sample: int | None,
    version: str | None,
    as_json: bool,
) -> int:
    """Check that new code is compatible with in-flight invocations.

    Replays their journals locally against your program, without running any steps. Also checks
    queued inputs, waiting Django tasks, stored state and the inputs of schedules, and reports which
    guards and previous definitions can be deleted. Pass a file (`shop.py`), a module (`shop`) or an
    App in a module (`shop:app`).

    Exits with code 1 if an invocation couldn't continue or couldn't be checked, if stored data
    can't be read, or if the new code would break existing callers.

    Unresolved failures are replayed too, up to where they would continue. They are reported, but
    don't affect the exit code.
    """
    from perdure.cli.development import check_report, check_seeds
    from perdure.cli.development.journals import JournalClient
    from perdure.embed.check.set_order import SetOrderProbe
    from perdure.sdk.serving.check.checker import Checker

    if check_seeds.has_fixed_seed():
        return check_seeds.rerun_with_random_seed(click.get_current_context())
    probe = SetOrderProbe(program)
    checker = Checker(_load(program), is_strict=strict)
    with closing(open_client_of(JournalClient, server, ca_file)) as admin:
        report, suspects = _make_report(checker, admin, program, version, sample, save)
        if not as_json:
            check_report.show_findings(report)
        if suspects:
            probe.add_hints(suspects, checker.examples, check_seeds.find_worker_seeds(admin))
    if as_json:
        emit_json(check_report.to_json(report))
    else:
        check_report.show_summary(report)
    if report.coverage.skipped and not allow_skipped:
        print_message("Some invocations couldn't be checked. Pass --allow-skipped to ignore them.")
        return 1
    return int(report.has_errors)


def _load(program: str) -> "App":
    from perdure.embed.check.interfaces import find_refusal
    from perdure.sdk.serving.program import UnusableProgram, load_for_command

    try:
        with redirect_stdout(sys.stderr):  # stdout is for the findings
            app = load_for_command(program)
    except UnusableProgram as error:
        raise click.ClickException(str(error)) from None
    if refusal := find_refusal(app):
        raise click.ClickException(refusal)
    return app


def _make_report(
    checker: "Checker",
    admin: "JournalClient",
    program: str,
    version: str | None,
    sample: int | None,
    save: Path | None,
) -> "tuple[Report, list[Finding]]":
    """Runs the check. Returns its report, and the findings that set order may have caused."""
    from perdure.cli.development.check_report import Report
    from perdure.embed.check.interfaces import find_changes, find_dropped_services
    from perdure.embed.check.leftovers import RunningCode, find_leftovers, find_running_code
    from perdure.embed.check.set_order import find_suspects
    from perdure.sdk.serving.program_version import find_sources, name_of, version_of

    app, name = checker.app, name_of(program)
    services = cast("list[Any]", admin.get("/services")["services"])
    deployments = cast("list[Any]", admin.get(DEPLOYMENTS)["deployments"])
    # Decide this first: replays may import more modules, and a worker that leaves during the check
    # may have started invocations that the check has missed.
    running = find_running_code(app, version or version_of(app), deployments, _list_workers(admin))
    with _without_output():
        coverage = asyncio.run(_check(checker, admin, name, sample, save))
        # Failures come last, so that an invocation that fails in the meantime isn't missed.
        dropped = find_dropped_services(app, name, services, deployments)
        registered = [each["name"] for each in services]
        failures = asyncio.run(_check_failures(app, admin, sample, dropped, registered))
    findings, sources = checker.findings, [*find_sources(app).values()]
    changes = find_changes(app, services, deployments, name)
    leftovers = find_leftovers(checker, coverage, sources, running, failures)
    report = Report(findings, changes, leftovers, checker.counts, coverage, failures)
    return report, find_suspects(findings, sources, is_deployed=running is RunningCode.SAME)


def _list_workers(admin: "JournalClient") -> list[Any]:
    try:
        return cast("list[Any]", admin.get("/perdure/workers")["workers"])
    except AdminApiError as error:
        if error.status != HTTPStatus.NOT_FOUND:  # early releases don't list their workers
            raise
        return []


async def _check(
    checker: "Checker", admin: "JournalClient", name: str, sample: int | None, save: Path | None
) -> "Coverage":
    from perdure.cli.development.journals import JournalSource
    from perdure.embed.check import journals
    from perdure.embed.check.server_check import check_server
    from perdure.sdk.errors import TerminalError

    on_journal = partial(journals.save, save) if save is not None else None
    try:
        with closing(JournalSource(admin)) as source:
            return await check_server(
                checker, source, program=name, sample=sample, on_journal=on_journal
            )
    except TerminalError as error:
        message = f"can't fetch journals from {admin.url}: {plain(error)}"
        raise click.ClickException(message) from error
    except OSError as error:
        raise click.ClickException(f"can't write to {save}: {error.strerror}") from error


async def _check_failures(
    app: "App", admin: "JournalClient", sample: int | None, dropped: set[str], registered: list[str]
) -> "FailureCheck":
    from perdure.cli.development.journals import JournalSource
    from perdure.embed.check.failures import FailureCheck

    failures = FailureCheck(app, sample)
    with closing(JournalSource(admin)) as source:
        await failures.run(source, dropped, registered)
    return failures
