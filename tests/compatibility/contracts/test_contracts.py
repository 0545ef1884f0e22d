"""Golden files for what users build on: the Python and HTTP APIs, commands, metrics and log events.

Many published names are derived from Python names, so a refactoring can change them by accident.
After a deliberate change, run ``make generate`` and review the diff. Lines may
be added, but a released name must never disappear.
"""

import argparse
import json
import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from tests.compatibility.contracts.python_api import python_api_lines
from tests.support.log_events import logged_events

from perdure.admin.api.application import ROUTES
from perdure.admin.api.openapi.admin_document import api_document
from perdure.admin.metrics.collector import METRICS
from perdure.cli.main import cli
from perdure.sdk.serving import command_line

_FOLDER = Path(__file__).parent
_PROSE = ("description", "summary")
_VARIABLE = re.compile(r"env var: (\w+)")
# Many defaults are applied after parsing, so only the help text has them. Several words are prose.
_STATED_DEFAULT = re.compile(r"default: (\S+)[\])]$")


def openapi_lines() -> Iterator[str]:
    """Yields a line for each operation and each schema, without prose."""
    document = _without_prose(api_document(ROUTES, 0))
    for path, operations in sorted(document["paths"].items()):
        for method, operation in sorted(operations.items()):
            yield f"{method.upper()} {path} {json.dumps(operation)}"
    for name, schema in sorted(document["components"]["schemas"].items()):
        yield f"{name} {json.dumps(schema)}"


def help_lines() -> Iterator[str]:
    """Yields a line for each command, argument and option, with its default but without prose."""
    yield from _command_lines(click.Context(cli, info_name="perdure"))
    yield "perdure run"
    for action in command_line._parser()._actions:
        names = action.option_strings or [action.metavar]
        default = None if action.default == argparse.SUPPRESS else action.default
        yield _parameter_line(names, default, action.choices, action.help)


def metric_lines() -> Iterator[str]:
    return iter(sorted(" ".join((each.name, each.kind.value, *each.labels)) for each in METRICS))


def log_event_lines() -> Iterator[str]:
    events = {event for _, event in logged_events()}
    return iter(sorted(" ".join((each.event, each.level, *each.fields)) for each in events))


@pytest.mark.parametrize(
    ("name", "render"),
    [
        ("openapi.txt", openapi_lines),
        ("python_api.txt", python_api_lines),
        ("help.txt", help_lines),
        ("metrics.txt", metric_lines),
        pytest.param("log_events.txt", log_event_lines, marks=pytest.mark.slow),
    ],
)
def test_contract_is_unchanged(name, render, pytestconfig: pytest.Config) -> None:
    golden, lines = _FOLDER / name, list(render())
    if pytestconfig.getoption("--rewrite"):
        golden.write_text("".join(f"{line}\n" for line in lines))
    assert lines == golden.read_text().splitlines(), "if intended: make generate"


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


def _command_lines(context: click.Context) -> Iterator[str]:
    command = context.command
    yield context.command_path
    for parameter in command.params:
        facts = parameter.to_info_dict()
        is_option = isinstance(parameter, click.Option)
        yield _parameter_line(
            parameter.opts + parameter.secondary_opts
            if is_option
            else parameter.get_usage_pieces(context),
            facts["default"],
            facts["type"].get("choices"),
            facts.get("help"),
        )
    if isinstance(command, click.Group):
        for name in sorted(command.list_commands(context)):
            if context.parent or name != "run":
                child = command.get_command(context, name)
                yield from _command_lines(click.Context(child, context, name))


def _parameter_line(names, default, choices, help_text: str | None) -> str:
    words = [*names]
    if choices:
        words.append(f"{{{','.join(choices)}}}")
    words += (f"env={name}" for name in _VARIABLE.findall(help_text or ""))
    if default is not False and default not in (None, "", (), []):
        words.append(f"default={default}")
    elif stated := _STATED_DEFAULT.search(help_text or ""):
        words.append(f"default={stated[1]}")
    return f"  {' '.join(words)}"
