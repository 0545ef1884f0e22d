"""A version check for features that older nodes would reject or silently ignore."""

import click

from perdure.cli.options import CliContext
from perdure.engine.commands.apply_version import RUNS, VERSIONS, version_of_release


def supports(context: CliContext, apply_version: int) -> bool:
    """Returns whether the node's release is at least the one that introduced ``apply_version``."""
    release = context.client.get("/version").get("server_version", "")
    return version_of_release(str(release)) >= apply_version


def check_release(context: CliContext, feature: str, apply_version: int = RUNS) -> None:
    """Raises ``ClickException`` if the node is too old for ``feature``."""
    if not supports(context, apply_version):
        release = VERSIONS[apply_version].removesuffix(".0")
        raise click.ClickException(f"{feature} requires a node of perdure {release} or later")
