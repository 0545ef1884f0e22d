"""``perdure debug``: replays an invocation on the developer's machine, in a debugger."""

import os
import sys
from contextlib import redirect_stdout
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

import click
import msgspec

from perdure.cli.completion import complete_file
from perdure.cli.development.check import without_traces
from perdure.cli.exit_codes import FAILED
from perdure.cli.options import client_options, identifier, open_client_of
from perdure.cli.output import emit_json, plain, print_error, print_message, print_warning
from perdure.core.import_path import python_path
from perdure.core.processes import hash_seed
from perdure.core.processes.warning_options import ignored_warnings

if TYPE_CHECKING:  # imported lazily at runtime, so that other commands start faster
    from perdure.cli.development.debugging.account import Account
    from perdure.cli.development.debugging.session import Session
    from perdure.cli.development.debugging.subject import Subject
    from perdure.cli.development.journals import JournalClient

_ARGUMENTS = "perdure.debug.arguments"
_OTHER_SEED = (
    "If the handler iterates over a set, the order may differ from production's, because this "
    "process doesn't have the workers' hash seed. To use it, {}."
)


class _RestartableCommand(click.Command):
    """A command that saves its raw arguments, so that it can restart with another hash seed."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta[_ARGUMENTS] = list(args)
        return super().parse_args(ctx, args)


@click.command(cls=_RestartableCommand)
@click.argument("source", metavar="ID|EXPORT", type=identifier, shell_complete=complete_file)
@click.argument("program", metavar="FILE|MODULE[:APP]", shell_complete=complete_file)
@click.option(
    "--break",
    "breakpoints",
    metavar="FILE:LINE",
    multiple=True,
    help="Stop at this line during the replay. Can be repeated.",
)
@click.option(
    "--run-step",
    is_flag=True,
    help="Run the failing step once on this machine, with its real side effects, and stop where "
    "it raises.",
)
@click.option(
    "--middleware",
    is_flag=True,
    help="Run your middleware too, with its real side effects, so that its variables are set.",
)
@click.option(
    "--save-test",
    metavar="[FILE]",
    is_flag=False,
    flag_value="",
    help="Instead of debugging, write a pytest test that replays the journal up to the failure. "
    "With --run-step, the test runs the failing step.  [default: a new file in tests/]",
)
@client_options
@without_traces()
def debug(
    source: str,
    program: str,
    breakpoints: tuple[str, ...],
    run_step: bool,
    middleware: bool,
    save_test: str | None,
    admin_url: str | None,
    ca_file: Path | None,
    as_json: bool,
) -> None:
    """Replay an invocation locally in a debugger.

    Replays the invocation's journal against your program, and opens pdb where it failed or is
    waiting, with the real local variables. Steps return their recorded results instead of running,
    and nothing changes on the server. Your code outside of steps does run.

    Pass the ID of an invocation, a file exported from its page in the UI with inputs and results,
    or a journal saved by `perdure check --save`.

    \b
      perdure debug inv_1abc shop.py
      perdure debug inv_1abc shop.py --break shop.py:42
      perdure debug inv_1abc.json shop.py --save-test

    In addition to pdb's commands, `stacks` switches between tasks and chained exceptions, and
    `runstep` runs the failing step. `breakpoint()` works too. To use your editor's debugger
    instead, have it launch the module `perdure` with the same arguments. With --json, the command
    only reports where the replay stops.
    """
    from perdure.cli.development.debugging.session import Session, check_sdk
    from perdure.sdk.serving.program import UnusableProgram, load_for_command

    if not _is_invocation(source) and _is_invocation(program):
        raise click.UsageError(f"the invocation comes first: `perdure debug {program} {source}`")
    is_interactive = save_test is None and not as_json
    if breakpoints and not is_interactive:
        raise click.UsageError("--break can't be combined with --save-test or --json")
    if run_step and as_json and save_test is None:
        raise click.UsageError("--run-step can't be combined with --json")
    if save_test and not save_test.endswith(".py"):
        raise click.BadParameter("expected a Python file", param_hint="--save-test")
    subject, mismatch_note = _load_subject(source, admin_url, ca_file)
    with redirect_stdout(sys.stdout if is_interactive else sys.stderr):  # the program may print
        try:
            session = Session(
                subject, load_for_command(program), program, mismatch_note, middleware
            )
        except UnusableProgram as error:
            check_sdk(subject)
            _show_load_error(error)
            raise click.exceptions.Exit(FAILED) from None
        if is_interactive:
            session.debug(breakpoints, run_step)
            return
        report = _report(session, subject, program, save_test, run_step)
    if as_json:
        emit_json(report)


def _is_invocation(argument: str) -> bool:
    """Returns whether an argument looks like an invocation's ID or exported file."""
    return argument.endswith(".json") or (argument.startswith("inv_1") and "." not in argument)


def _show_load_error(error: Exception) -> None:
    summary, *details = str(error).split("\n")
    print_error(summary)
    for line in details:
        print_message(plain(line))


def _load_subject(source: str, url: str | None, ca_file: Path | None) -> "tuple[Subject, str]":
    """Loads the invocation to debug, given its ID or a file path. Returns ``(subject, warning)``.

    ``warning`` is empty unless this process may have a different hash seed from the workers. It
    should be shown if the replay ends in a journal mismatch.

    Given an ID, this function may restart the command with the workers' seed instead of returning.
    """
    from perdure.cli.development.debugging.subject import fetch_subject, read_subject
    from perdure.cli.development.journals import JournalClient

    if not (source.startswith("inv_") and source.replace("_", "").isalnum()):
        return read_subject(Path(source)), _OTHER_SEED.format("pass the invocation's ID")
    admin = open_client_of(JournalClient, url, ca_file)
    try:
        note = _adopt_hash_seed(admin)
        return fetch_subject(admin, source), note
    finally:
        admin.close()


def _adopt_hash_seed(admin: "JournalClient") -> str:
    """Restarts this command with the workers' hash seed, so that sets iterate in the same order.

    Returns an empty string without restarting if a seed is already set. Returns a warning for the
    user if the workers' seed is unknown, or if a restart would detach a debugger.
    """
    from perdure.cli.development.check_seeds import find_worker_seeds
    from perdure.cli.development.debugging.editor import find_editor

    hash_seed.take_from_environment()
    if hash_seed.supplied() is not None or hash_seed.is_set_by_user():
        return ""
    if not (seeds := find_worker_seeds(admin)):
        return _OTHER_SEED.format("set PYTHONHASHSEED, or use a key with the `connect` permission")
    # Restarting would detach the debugger.
    if find_editor() is not None or sys.gettrace() is not None:
        return _OTHER_SEED.format(
            "run the command in a terminal, or set PYTHONHASHSEED in the launch configuration to "
            "the result of GET /perdure/workers/hash-seed"
        )
    return _restart(hash_seed.HashSeed(int(seeds[0])))


def _restart(seed: hash_seed.HashSeed) -> NoReturn:
    arguments = click.get_current_context().meta[_ARGUMENTS]
    command = [sys.executable, "-P", "-m", "perdure", "debug", *arguments]
    environment = os.environ | python_path() | ignored_warnings() | hash_seed.to_environment(seed)
    os.execve(sys.executable, command, environment)


def _report(
    session: "Session", subject: "Subject", program: str, test: str | None, may_run_step: bool
) -> dict[str, object]:
    """Replays the invocation non-interactively, and returns the report that ``--json`` prints.

    ``test`` is the value of ``--save-test``: a path to write a pytest test to, an empty string for
    the default path, or None to write no test.
    """
    from perdure.cli.development.debugging.account import show_account
    from perdure.cli.development.debugging.saved_test import (
        default_path,
        describe_coverage,
        save_test,
    )

    def on_halt(account: "Account") -> dict[str, object]:
        report = msgspec.structs.asdict(account)
        if test is None:
            return report
        show_account(account, program)
        file = Path(test) if test else default_path(subject)
        journal = save_test(file, subject, program, session.replay, may_run_step)
        print_message(plain(f"Wrote {file}. Run it with `pytest {file}`."))
        print_message(plain(describe_coverage(session.replay)))
        if account.failing_step and not may_run_step:
            print_message("It fails until you allow it to run the step: see MAY_RUN_STEP in it.")
        print_warning(f"{journal} contains production data. Review it before you commit it")
        return report | {"test": str(file), "journal": str(journal)}

    hook, sys.breakpointhook = sys.breakpointhook, lambda *_, **__: None
    try:
        return session.run(on_halt)
    finally:
        sys.breakpointhook = hook
