"""``perdure up``: starts a node, and prints its addresses and suggested next steps."""

import os
from collections.abc import Sequence

import click
import msgspec

import perdure
from perdure.cli.browser import open_page, ui_url
from perdure.cli.config_options import add_notice, engine_processes_option, settings_options
from perdure.cli.exit_codes import FAILED
from perdure.cli.output import print_error, print_message, style
from perdure.cli.program_options import program_options
from perdure.cli.running.run_node import emit_ready, serve
from perdure.node.config.enums import LogLevel, UiMode
from perdure.node.config.resolution import DEFAULT, ResolvedConfig
from perdure.server.local_workers import HandlerOptions
from perdure.server.ready_info import EXIT_NO_PROGRAM, ReadyInfo


@click.command()
@click.option(
    "--json", "as_json", is_flag=True, help="Print a line of JSON when the node is ready."
)
@click.option("--open", "is_opened", is_flag=True, help="Open the web UI in a browser.")
@settings_options
@engine_processes_option
@program_options
def up(
    loaded: ResolvedConfig,
    as_json: bool,
    is_opened: bool,
    handlers: HandlerOptions | None,
) -> int:
    """Start a node, optionally with workers for a Python program.

    No configuration is needed. To also run a program's handlers, pass a file (`shop.py`), a module
    (`shop`) or an App in a module (`shop:app`).

    Accepts the same settings as `perdure server`, but logs only warnings and errors by default.
    Data is stored in `./perdure-data`. A node uses one CPU core; with --engine-processes, several
    processes divide the partitions between them and share the same ports.
    """

    if handlers is not None and not loaded.config.is_clustered:
        handlers = msgspec.structs.replace(handlers, must_load=True)
        file = handlers.program.partition(":")[0]
        if file.endswith(".py") and not (os.path.exists(file) or loaded.config.base_dir.exists()):
            raise click.UsageError(
                f"{file} doesn't exist: check the name, or create a project with `perdure init`"
            )
    has_pages = loaded.config.ui.mode is not UiMode.OFF
    if is_opened and not has_pages:
        loaded = add_notice(loaded, "--open is ignored: ui.mode is off")

    def on_ready(infos: list[ReadyInfo]) -> None:
        if as_json:
            for info in infos:
                emit_ready(info)
        else:
            program = handlers.program if handlers is not None else ""
            print_message(welcome(infos[0], infos[1:], program, has_pages=has_pages))
        if is_opened and has_pages:
            open_page(ui_url(infos[0].admin_url))

    code = serve(_log_only_warnings(loaded), on_ready, handlers)
    if code == EXIT_NO_PROGRAM and handlers is not None:
        advice = f"fix the error above, or use `perdure dev {handlers.program}` to reload on save"
        print_error(f"the node stopped because {handlers.program} failed to load", advice=advice)
        return FAILED
    if code == 0:
        workers = loaded.config.engine_processes
        how = f" {handlers.program}" if handlers is not None else ""
        how += f" --engine-processes {workers}" if workers > 1 else ""
        print_message(f"Stopped. `perdure up{how}` continues with the same data.")
    return code


def welcome(
    info: ReadyInfo,
    others: Sequence[ReadyInfo] = (),
    program: str = "",
    *,
    has_pages: bool = True,
) -> str:
    """Returns the startup banner, with the node's addresses and suggested next steps."""
    recovered = f", {info.records_replayed} records replayed" if info.records_replayed > 0 else ""
    admin = info.admin_url.rstrip("/")
    # With TLS, --admin-url would require trusting the certificate. Omit it from the suggested
    # command, which then uses the node's Unix socket.
    is_short = _is_default(admin) or admin.startswith("https:")
    option = "" if is_short else f" --admin-url {admin}"
    title = style(f"perdure {perdure.__version__} is up", "green", bold=True)
    folder = info.data_directory.parent if others else info.data_directory
    ports = [each.node_url.rpartition(":")[2].rstrip("/") for each in (info, *others)]
    workers = (f"  Engines  {len(ports):<32} metrics on ports {', '.join(ports)}",)
    return "\n".join(
        [
            "",
            f"  {title} ({info.started_in_ms} ms{recovered})",
            "",
            f"  Ingress  {info.ingress_url:<32} call services here",
            f"  Admin    {info.admin_url:<32} used by `perdure` commands",
            *(
                (f"  Web UI   {ui_url(info.admin_url):<32} inspect and debug invocations",)
                * has_pages
            ),
            *(workers if others else ()),
            f"  Data     {f'{folder}/':<32} kept when the node stops",
            "",
            f"  Program  {program}"
            if program
            else f"  Next     perdure deployments register http://localhost:9080{option}",
            "  Stop     Ctrl-C",
            "",
        ]
    )


def _log_only_warnings(loaded: ResolvedConfig) -> ResolvedConfig:
    if loaded.sources.get("log-level", DEFAULT) != DEFAULT:
        return loaded
    config = msgspec.structs.replace(loaded.config, log_level=LogLevel.WARNING)
    return msgspec.structs.replace(loaded, config=config)


def _is_default(admin_url: str) -> bool:
    # Imported lazily, so that it doesn't delay the node's startup.
    from perdure.cli.admin_client import DEFAULT_ADMIN_URL

    return admin_url.replace("127.0.0.1", "localhost") == DEFAULT_ADMIN_URL
