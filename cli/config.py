"""``perdure config``: shows all settings in effect, and the source of each value."""

import click

from perdure.cli.config_options import settings_options
from perdure.cli.output import emit_json, emit_table, print_message
from perdure.node.config.ignored_settings import find_ignored, server_mode
from perdure.node.config.resolution import Loaded, SourceKind


@click.command()
@click.option("--changed", is_flag=True, help="Leave out settings with their default.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON to stdout.")
@settings_options
def config(loaded: Loaded, changed: bool, as_json: bool) -> None:
    """Show all settings, and where their values come from.

    It has the options of `perdure server`, and reads the same file and environment variables.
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
        print_message("All settings have their defaults.")
    ignored = find_ignored(loaded, server_mode(loaded.config))
    for notice in (*loaded.notices, *(each.notice for each in ignored)):
        print_message(f"note: {notice}")
