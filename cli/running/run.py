"""``perdure run``: a wrapper around the SDK's standalone command for serving handlers."""

import click

from perdure.cli.completion import complete_file
from perdure.sdk.serving import command_line

_SETTINGS = {"ignore_unknown_options": True, "allow_interspersed_args": False}


@click.command(add_help_option=False, context_settings=_SETTINGS)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED, shell_complete=complete_file)
def run(arguments: tuple[str, ...]) -> int:
    """Serve a Python program's handlers for a separate server."""
    return command_line.run(arguments)
