"""``perdure dev``: runs a Python program with an embedded engine and reloads it on save."""

import os
import shutil
from contextlib import nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

import click
import msgspec

from perdure.cli.browser import open_page, ui_url
from perdure.cli.completion import complete_file
from perdure.cli.config_options import dev_settings_options
from perdure.cli.development.dev_settings import configure_dev
from perdure.cli.output import print_message, print_warning, style
from perdure.cli.program_options import concurrency_option
from perdure.core.clock import SystemClock
from perdure.core.json_escaping import escape_json
from perdure.core.limits import DISK_FREE_BYTES_MIN
from perdure.core.processes.ready_pipe import write_ready
from perdure.node.config import resolution
from perdure.node.config.enums import UiMode
from perdure.sdk.runtime.slots import CONCURRENCY_VARIABLE

if TYPE_CHECKING:  # imported lazily at runtime, so that other commands start faster
    from perdure.embed.dev_process import Report, Started

_MEMORY = "/dev/shm"
# A container's /dev/shm may be no larger than the disk reserve, so the node would reject all calls.
_MEMORY_BYTES_MIN = 8 * DISK_FREE_BYTES_MIN


@click.command()
@click.argument("program", metavar="FILE|MODULE[:APP]", shell_complete=complete_file)
@click.option("--open", "is_opened", is_flag=True, help="Open the web UI in a browser.")
@concurrency_option
@click.option("--memory", is_flag=True, help="Keep the data in memory and discard it on exit.")
@click.option(
    "--no-reload",
    is_flag=True,
    help="Disable reloading and run in a single process, for use with debuggers.",
)
@click.option(
    "--json", "as_json", is_flag=True, help="Print a line of JSON each time the program is loaded."
)
@dev_settings_options
def dev(
    loaded: resolution.ResolvedConfig,
    program: str,
    is_opened: bool,
    concurrency: int | None,
    memory: bool,
    no_reload: bool,
    as_json: bool,
) -> int:
    """Run a Python program for development, reloading it on save.

    Pass a file (`shop.py`), a module (`shop`) or an App in a module (`shop:app`). No separate
    server is needed. When a file changes, the new code is checked against in-flight invocations,
    any journal mismatches are reported, and the invocations continue on the new code.

    Accepts the same settings as `perdure up`, except those for clusters, snapshots and metrics.
    Data is stored in `./.perdure` unless you pass --base-dir.
    """
    from perdure.embed.dev import Reloader
    from perdure.embed.dev_process import Options, run_here

    config, notices = configure_dev(loaded, is_in_memory=memory)
    has_pages = config.ui.mode is not UiMode.OFF
    if is_opened and not has_pages:
        notices.append("--open is ignored: ui.mode is off")
    for notice in notices:
        print_warning(notice)
    if concurrency is not None:
        os.environ[CONCURRENCY_VARIABLE] = str(concurrency)
    parent = _find_memory() if memory else None
    place = "in memory" if parent else "temporary directory" if memory else f"{config.base_dir}/"
    printer = _Printer(as_json, place, not no_reload)
    printer.has_pages, printer.opens_browser = has_pages, is_opened and has_pages
    with (
        TemporaryDirectory(prefix="perdure-dev-", dir=parent)
        if memory
        else nullcontext(config.base_dir)
    ) as folder:
        config = msgspec.structs.replace(config, base_dir=Path(folder))
        options = Options(program=program, config=config)
        try:
            if no_reload:
                run_here(options, printer.tell)
            else:
                Reloader(options, printer.tell).run()
        except KeyboardInterrupt:
            again = "starts with no data" if memory else "continues with the same data"
            print_message(f"Stopped. `perdure dev {program}` {again}.")
            return 0
    return 1


class _Printer:
    """Prints the terminal output of ``perdure dev``: the startup banner, reloads and load errors.

    ``place`` is the data location to show in the banner, such as ``.perdure/`` or ``in memory``.
    """

    def __init__(self, as_json: bool, place: str, is_reloading: bool) -> None:
        self._as_json, self._place, self._is_reloading = as_json, place, is_reloading
        self._is_running = False
        self.has_pages, self.opens_browser = True, False
        self._clock = SystemClock()
        self._began = self._clock.monotonic()

    def tell(self, report: "Report") -> None:
        """Prints a status update from the program's process, as text or as a line of JSON.

        With ``--open``, also opens the web UI the first time the program starts.
        """
        from perdure.embed.dev_process import Blocked, Failed, Loaded, Started

        if isinstance(report, Started):
            write_ready(report.local_admin_url)
        if isinstance(report, Started) and self.opens_browser:
            self.opens_browser = False
            open_page(ui_url(report.admin_url))
        if self._as_json:
            click.echo(escape_json(msgspec.json.encode(report, enc_hook=str).decode()))
            return
        match report:
            case Started() if self._is_running:
                print_message("Reloaded.")
            case Started():
                self._is_running = True
                print_message(self._welcome(report))
            case Loaded(_, differences):
                print_message("\n" + "\n\n".join(differences))
                print_message(
                    "These invocations will wait until the code is compatible with their "
                    "journals.\n"
                )
            case Blocked(place, module):
                print_message(
                    f"Importing {module} is blocked at {place}. If that line starts a server, "
                    'move it under `if __name__ == "__main__":`. The program will reload '
                    "when you save."
                )
            case Failed(reason, files):
                print_message(style(reason, "red"))
                if files:  # the program failed to load
                    print_message(
                        "The previous version is still running."
                        if self._is_running
                        else "Fix the error and save to reload the program."
                    )

    def _welcome(self, report: "Started") -> str:
        took_ms = round((self._clock.monotonic() - self._began) * 1000)
        title = style(f"{', '.join(report.services)} can be called", "green", bold=True)
        kept = "kept after exit" if self._place.endswith("/") else "discarded on exit"
        changes = ["  Watching for code changes.", ""] if self._is_reloading else []
        is_default = report.admin_url.rstrip("/").endswith(":9070")
        admin_use = "used by `perdure` commands" if is_default else "pass it as --admin-url"
        pages = f"  Web UI   {ui_url(report.admin_url):<32} inspect and debug invocations"
        return "\n".join(
            [
                "",
                f"  {title} ({took_ms} ms)",
                "",
                f"  Ingress  {report.ingress_url:<32} call services here",
                f"  Admin    {report.admin_url:<32} {admin_use}",
                *([pages] if self.has_pages else []),
                f"  Data     {self._place:<32} {kept}",
                "",
                *([f"  Try      {report.example}"] if report.example else []),
                "  Stop     Ctrl-C",
                "",
                *changes,
            ]
        )


def _find_memory() -> str | None:
    """Returns ``/dev/shm`` for use by ``--memory``, or None if it is unwritable or too full.

    The data can't be stored in the process's own memory, because each reload replaces the process.
    """
    if os.access(_MEMORY, os.W_OK) and shutil.disk_usage(_MEMORY).free >= _MEMORY_BYTES_MIN:
        return _MEMORY
    return None
