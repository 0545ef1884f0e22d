"""``dev``, ``up``, ``server`` and ``run`` use the same flag for the same thing."""

import click
import pytest
from tests.cli.terminal import Terminal

from perdure.cli.development.dev import dev
from perdure.cli.running.server import server
from perdure.cli.running.up import up
from perdure.sdk.serving.command_line import _find_ignored, _parser


def _flags(command: click.Command) -> set[str]:
    """Returns the preferred name of each option."""
    return {each.opts[0] for each in command.params if isinstance(each, click.Option)}


def test_only_flags_without_a_counterpart_differ_from_those_of_up() -> None:
    actions = (each for each in _parser()._actions if each.help != "==SUPPRESS==")
    of_run = {each.option_strings[0] for each in actions if each.option_strings}
    assert _flags(server) <= _flags(up)
    assert _flags(dev) - _flags(up) == {"--memory", "--no-reload"}
    assert of_run - _flags(up) == {
        *("-h", "--port", "--connect", "--name", "--version", "--zone", "--ready-address")
    }


@pytest.mark.parametrize(
    ("arguments", "ignored"),
    [
        ("--name=a", "--name"),
        ("--version=1", "--version"),
        ("--replace", "--replace"),
        ("--connect=http://127.0.0.1:1 --port=0", "--port"),
        ("--connect=http://127.0.0.1:1 --host=::1", "--bind-ip"),
        ("--connect=http://127.0.0.1:1 --name=a --processes=2", None),
    ],
)
def test_run_reports_flags_of_its_other_mode(arguments: str, ignored: str | None) -> None:
    notices = _find_ignored(_parser().parse_args(["shop.py", *arguments.split()]))
    assert [each.split()[0] for each in notices] == ([ignored] if ignored else [])


@pytest.mark.parametrize(("text", "host"), [("", None), ("*", "0.0.0.0"), ("::1", "::1")])
def test_run_treats_an_empty_bind_ip_as_unset(text: str, host: str | None) -> None:
    assert _parser().parse_args(["shop.py", f"--bind-ip={text}"]).host == host


def test_overridden_flag_and_ignored_setting_are_reported(terminal: Terminal) -> None:
    done = terminal.type("config", "--base-dir=a", "--set=base-dir=b", "--set=cluster.host=c")
    assert "--base-dir is ignored" in done.err
    assert "cluster.host (--set cluster.host) is ignored" in done.err
