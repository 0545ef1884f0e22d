"""``perdure server``: runs a node in the foreground, for containers and service managers."""

import click

from perdure.cli.config_options import engine_processes_option, settings_options
from perdure.cli.program_options import program_options
from perdure.cli.run_node import emit_ready, serve
from perdure.node.config.resolution import Loaded
from perdure.server.handler_processes import HandlerOptions
from perdure.server.ready_info import ReadyInfo


@click.command()
@click.option(
    "--json", "as_json", is_flag=True, help="Print a line of JSON when the node is ready."
)
@settings_options
@engine_processes_option
@program_options
def server(loaded: Loaded, as_json: bool, handlers: HandlerOptions | None) -> int:
    """Run a node in the foreground.

    With a program, its handlers run beside the node: `perdure server shop.py`. With several
    --engine-processes, each is a node of the cluster, and all share the ingress and admin ports.

    It logs to stderr. SIGTERM, SIGINT, SIGHUP and SIGQUIT stop it: it lets running requests finish
    first.
    """

    def on_ready(infos: list[ReadyInfo]) -> None:
        if as_json:
            for info in infos:
                emit_ready(info)

    return serve(loaded, on_ready, handlers)
