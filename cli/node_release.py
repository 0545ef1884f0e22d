"""A version check for features that older nodes would reject or silently ignore."""

import click

from perdure.cli.options import CliContext
from perdure.engine.commands.apply_version import RUNS, version_of_release


def check_release(context: CliContext, feature: str) -> None:
    """Raises ``ClickException`` if the node is older than 0.6.0, which ``feature`` requires."""
    release = context.client.get("/version").get("server_version", "")
    if version_of_release(str(release)) < RUNS:
        raise click.ClickException(f"{feature} requires a node of perdure 0.6 or later")
