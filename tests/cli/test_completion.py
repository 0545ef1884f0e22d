"""The shell completes commands, and the names of programs."""

import pytest
from click.shell_completion import ShellComplete

from perdure.cli.main import cli


def complete(*words: str) -> list[tuple[str, str]]:
    found = ShellComplete(cli, {}, "perdure", "_PERDURE_COMPLETE")
    items = found.get_completions([*words[:-1]], words[-1])
    return [(item.type, item.value) for item in items]


def test_commands_are_completed() -> None:
    assert complete("de") == [("plain", name) for name in ("dev", "debug", "deployments")]


@pytest.mark.parametrize("command", ["dev", "run", "check"])
def test_programs_are_files(command: str) -> None:
    assert complete(command, "sho") == [("file", "sho")]
