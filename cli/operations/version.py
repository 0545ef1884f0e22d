"""``perdure version``: shows the installed version."""

import platform

import click

import perdure
from perdure.cli.output import emit_facts, emit_json
from perdure.node.registry.manifest import PROTOCOL_VERSION_MAX, PROTOCOL_VERSION_MIN


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
def version(as_json: bool) -> None:
    """Show the version and supported service protocols."""
    document = {
        "version": perdure.__version__,
        "service_protocol_versions": f"{PROTOCOL_VERSION_MIN} to {PROTOCOL_VERSION_MAX}",
        "code": "interpreted",  # constant, but scripts may read it
        "python": platform.python_version(),
        "platform": platform.platform(terse=True),
    }
    if as_json:
        emit_json(document)
    else:
        emit_facts((name.replace("_", " "), value) for name, value in document.items())
