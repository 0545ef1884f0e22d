"""``perdure config``: shows all settings in effect, and the source of each value."""

import click

from perdure.cli.config_options import settings_options
from perdure.cli.output import emit_json, emit_table, print_message
from perdure.node.config.ignored_settings import find_ignored, server_mode
from perdure.node.config.resolution import ResolvedConfig, SourceKind


@click.command()
@click.option("--changed", is_flag=True, help="Show only settings that differ from their defaults.")
@click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
@settings_options
def config(loaded: ResolvedConfig, changed: bool, as_json: bool) -> None:
    """Show the effective settings and where they come from.

    Reads the same options, configuration file and environment variables as `perdure server`.
    """
    rows = [
        (setting, value, source)
        for setting, value, source in loaded.rows()
        if not changed or source.kind is not SourceKind.DEFAULT
    ]
    if as_json:
        shown = {setting.key for setting, _, _ in rows}
        emit_json({key: row for key, row in loaded.document().items() if key in shown})
    elif rows:
        emit_table(
            ["KEY", "VALUE", "FROM"],
            (
                [setting.key, setting.kind.show(value), source.name]
                for setting, value, source in rows
            ),
        )
    else:
        print_message("All settings have their default values.")
    ignored = find_ignored(loaded, server_mode(loaded.config))
    for notice in (*loaded.notices, *(each.notice for each in ignored)):
        print_message(f"note: {notice}")
