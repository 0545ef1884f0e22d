"""``perdure server``: runs a node in the foreground, for containers and service managers."""

import click

from perdure.cli.config_options import engine_processes_option, settings_options
from perdure.cli.program_options import program_options
from perdure.cli.running.run_node import emit_ready, serve
from perdure.node.config.resolution import ResolvedConfig
from perdure.server.local_workers import HandlerOptions
from perdure.server.ready_info import ReadyInfo


@click.command()
@click.option(
    "--json", "as_json", is_flag=True, help="Print a line of JSON when the node is ready."
)
@settings_options
@engine_processes_option
@program_options
def server(loaded: ResolvedConfig, as_json: bool, handlers: HandlerOptions | None) -> int:
    """Run a node under a service manager or in a container.

    Runs in the foreground and logs to stderr. To also run a Python program's handlers, pass its
    file or module: `perdure server shop.py`. With several --engine-processes, each process is a
    node of the cluster, and they share the ingress and admin ports.

    SIGTERM, SIGINT, SIGHUP and SIGQUIT shut the node down gracefully, after in-flight requests have
    finished.
    """

    def on_ready(infos: list[ReadyInfo]) -> None:
        if as_json:
            for info in infos:
                emit_ready(info)

    return serve(loaded, on_ready, handlers)
