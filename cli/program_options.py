"""Shared options for running a program's workers alongside a node, as in ``perdure up shop.py``."""

import functools
import os
import sys
from collections.abc import Callable, Sequence
from typing import Any

import click

from perdure.cli.completion import complete_file
from perdure.cli.output import print_message, style
from perdure.cli.worker_output import log_output
from perdure.core.limits import HANDLER_PROCESSES_MAX
from perdure.core.processes.memory import parse_memory
from perdure.core.processes.worker_options import WorkerOptions
from perdure.node.config.enums import LogFormat
from perdure.node.config.resolution import ResolvedConfig
from perdure.sdk.runtime.slots import CONCURRENCY_VARIABLE
from perdure.server.local_workers import HandlerOptions


def _check_grace(_: click.Context, __: click.Parameter, seconds: float | None) -> float | None:
    if seconds is not None and not seconds >= 0:
        raise click.BadParameter("expected a number of seconds, or `inf` for no limit")
    return seconds


concurrency_option = click.option(
    "--concurrency",
    metavar="N",
    type=click.IntRange(1),
    help="Maximum number of concurrent steps per worker.  "
    f"[env var: {CONCURRENCY_VARIABLE}; default: 64 threads, 100 async steps per handler]",
)
_OPTIONS = (
    click.argument(
        "program", metavar="[FILE|MODULE[:APP]]", required=False, shell_complete=complete_file
    ),
    click.option(
        "--processes",
        metavar="N",
        type=click.IntRange(1, HANDLER_PROCESSES_MAX),
        help="Number of workers to run the program in.  [default: one per CPU, up to 4]",
    ),
    click.option(
        "--only",
        metavar="SERVICES",
        multiple=True,
        callback=lambda _, __, values: values or None,
        help="Run only these comma-separated services. The others need workers elsewhere.",
    ),
    click.option(
        "--replace",
        is_flag=True,
        callback=lambda _, __, value: value or None,
        help="Take over services that another program has registered.",
    ),
    concurrency_option,
    click.option(
        "--grace",
        metavar="SECONDS",
        type=float,
        callback=_check_grace,
        help="How long running steps have to finish at shutdown, or `inf` for no limit.  "
        f"[default: {WorkerOptions().grace_s:g}]",
    ),
    click.option(
        "--finish-sticky",
        is_flag=True,
        callback=lambda _, __, value: value or None,
        help="Let sticky invocations finish during the grace period, unless they are in a long "
        "wait.",
    ),
    click.option(
        "--max-invocations",
        metavar="N",
        type=click.IntRange(1),
        help="Recycle a worker after this many invocations.",
    ),
    click.option(
        "--max-memory",
        metavar="SIZE",
        type=parse_memory,
        help="Recycle a worker when it uses more than this much memory, such as 2GiB.",
    ),
)
_FOR_PROGRAMS = (
    "processes",
    "only",
    "replace",
    "concurrency",
    "grace",
    "finish_sticky",
    "max_invocations",
    "max_memory",
)


def program_options(command: Callable[..., int | None]) -> Callable[..., int | None]:
    """Adds an optional program argument and worker options, such as ``--processes``, to a command.

    The command receives them as one ``handlers`` argument: a ``HandlerOptions``, or None if no
    program was given.
    """

    @functools.wraps(command)
    def wrapped(loaded: ResolvedConfig, program: str | None, **arguments: Any) -> int | None:
        given = {name: arguments.pop(name) for name in _FOR_PROGRAMS}
        if program is None:
            for name in (name for name, value in given.items() if value is not None):
                option = f"--{name.replace('_', '-')}"
                raise click.UsageError(f"{option} requires a program, as in `perdure up shop.py`")
            return command(loaded, handlers=None, **arguments)
        if given["concurrency"] is not None:
            os.environ[CONCURRENCY_VARIABLE] = str(given["concurrency"])  # the workers inherit it
        worker = WorkerOptions(
            grace_s=WorkerOptions().grace_s if given["grace"] is None else given["grace"],
            finishes_sticky=bool(given["finish_sticky"]),
            only=given["only"] or (),
            invocations_max=given["max_invocations"],
            memory_bytes_max=given["max_memory"],
        )
        handlers = _options(loaded, program, given["processes"], worker, bool(given["replace"]))
        return command(loaded, handlers=handlers, **arguments)

    decorated: Callable[..., int | None] = wrapped
    for option in reversed(_OPTIONS):
        decorated = option(decorated)
    return decorated


def _options(
    loaded: ResolvedConfig, program: str, count: int | None, worker: WorkerOptions, replaces: bool
) -> HandlerOptions:
    is_announced, is_read_only = False, loaded.config.read_only
    is_json = loaded.config.log_format is LogFormat.JSON

    def on_connected(services: Sequence[str]) -> None:
        nonlocal is_announced
        if not is_announced and not is_json:
            is_announced = True
            outcome = "can't be called while read-only" if is_read_only else "can be called"
            colour = "yellow" if is_read_only else "green"
            print_message(style(f"{', '.join(services)} {outcome}.", colour, bold=True))

    def show(process: str, lines: list[bytes]) -> None:
        texts = [line.decode(errors="replace") for line in lines]
        prefix = "" if options.process_count == 1 else f"{process} | "
        print("".join(f"{prefix}{text}\n" for text in texts), end="", file=sys.stderr)

    options = HandlerOptions(
        program=program,
        count=count,
        worker=worker,
        replaces=replaces,
        show=log_output if is_json else show,
        wants_frames=is_json,
        on_connected=on_connected,
    )
    return options
