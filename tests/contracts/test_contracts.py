"""Golden files for what users build on: the OpenAPI document, help pages, metrics and log events.

Many published names are derived from Python names, so a refactoring can change them by accident.
After a deliberate change, run ``pytest tests/contracts --rewrite`` and review the diff. Lines may
be added and descriptions reworded, but a released name must never disappear.
"""

import json
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from tests.test_logs import logged_events

from perdure.admin.api.application import ROUTES
from perdure.admin.api.openapi.admin_document import api_document
from perdure.admin.metrics.collector import METRICS
from perdure.cli.main import cli
from perdure.sdk.serving import command_line

_FOLDER = Path(__file__).parent
_PROSE = ("description", "summary")


def openapi_lines() -> Iterator[str]:
    """Yields a line for each operation and each schema, without prose."""
    document = _without_prose(api_document(ROUTES, 0))
    for path, operations in sorted(document["paths"].items()):
        for method, operation in sorted(operations.items()):
            yield f"{method.upper()} {path} {json.dumps(operation)}"
    for name, schema in sorted(document["components"]["schemas"].items()):
        yield f"{name} {json.dumps(schema)}"


def help_lines() -> Iterator[str]:
    settings = {**cli.context_settings, "terminal_width": 100}
    yield from _help_pages(click.Context(cli, info_name="perdure", **settings))
    # The layout of argparse's help differs between Python versions, so list its contents instead.
    yield "$ perdure run --help"
    for action in command_line._parser()._actions:
        yield f"{', '.join(action.option_strings) or action.metavar}: {action.help}"


def metric_lines() -> Iterator[str]:
    return iter(sorted(" ".join((each.name, each.kind.value, *each.labels)) for each in METRICS))


def log_event_lines() -> Iterator[str]:
    events = {event for _, event in logged_events()}
    return iter(sorted(" ".join((each.event, each.level, *each.fields)) for each in events))


@pytest.mark.parametrize(
    ("name", "render"),
    [
        ("openapi.txt", openapi_lines),
        ("help.txt", help_lines),
        ("metrics.txt", metric_lines),
        ("log_events.txt", log_event_lines),
    ],
)
def test_contract_is_unchanged(name, render, pytestconfig: pytest.Config) -> None:
    golden, lines = _FOLDER / name, list(render())
    if pytestconfig.getoption("--rewrite"):
        golden.write_text("".join(f"{line}\n" for line in lines))
    assert lines == golden.read_text().splitlines(), "if intended: pytest tests/contracts --rewrite"


def _without_prose(value):
    if isinstance(value, list):
        return [_without_prose(item) for item in value]
    if not isinstance(value, dict):
        return value
    # A property may be called "description" too, but then its value is a schema.
    return {
        key: _without_prose(item)
        for key, item in value.items()
        if not (key in _PROSE and isinstance(item, str))
    }


def _help_pages(context: click.Context) -> Iterator[str]:
    command = context.command
    yield f"$ {context.command_path} --help"
    yield from (line.rstrip() for line in command.get_help(context).splitlines())
    yield ""
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            if context.parent or name != "run":
                child = command.get_command(context, name)
                yield from _help_pages(
                    click.Context(child, context, name, **child.context_settings)
                )
