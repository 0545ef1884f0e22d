"""The command as a whole: help, exit codes, and error messages."""

import os
import socket
import subprocess
import sys
from collections import ChainMap
from importlib.util import find_spec
from pathlib import Path
from typing import NoReturn

import click
import pytest
from tests.cli.command_tree import COMMANDS
from tests.cli.terminal import Terminal
from tests.support.polling import DEADLINE_SECONDS
from tools import cli_reference

import perdure
from perdure.cli import exit_codes, main
from perdure.cli.main import VERBS, cli
from perdure.cli.options import identifier
from perdure.cli.output import plain, style
from perdure.core.errors import (
    AddressInUse,
    DataDirectoryLocked,
    DiskFull,
    InvalidConfiguration,
    NodeUnreachable,
    NotFound,
    PerdureError,
    UnreadableConfiguration,
    catalogue,
)

PAGE = Path(__file__).resolve().parents[2] / "docs" / "cli.md"


@pytest.mark.parametrize("words", COMMANDS, ids=" ".join)
def test_every_command_has_help_and_json(terminal: Terminal, words: tuple[str, ...]) -> None:
    done = terminal.type(*words, "--help")
    assert done.code == 0
    assert f"Usage: perdure {' '.join(words)}" in done.out
    assert "--json" in done.out
    assert done.err == ""


def test_reference_page_is_current() -> None:
    assert PAGE.read_text() == cli_reference.render(), f"run: {cli_reference.COMMAND}"


def test_help_lists_commands_by_task_without_importing_them() -> None:
    program = (
        "import sys; from perdure.cli.main import run; run(['--help']); "
        "print(*(name for name in sys.modules if name.startswith('perdure.cli.')), file=sys.stderr)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    for (title, package), summaries in main.SECTIONS.items():
        assert f"\n{title}:\n  {next(iter(summaries))} " in done.stdout
        assert find_spec(f"perdure.cli.{package}")
        assert f"perdure.cli.{package}" not in done.stderr.split()
    assert "perdure.cli.main" in done.stderr.split()


@pytest.mark.parametrize("verb", VERBS)
def test_command_lists_have_full_summaries(terminal: Terminal, verb: str) -> None:
    command = cli.get_command(click.Context(cli), verb)
    assert command is not None
    shown = " ".join(terminal.type(verb, "--help").out.split())
    for inner in command.commands.values() if isinstance(command, click.Group) else ():
        first = (inner.help or "").partition("\n\n")[0]
        assert first and f"{inner.name} {' '.join(first.split())}" in shown


def test_command_list_matches_summaries() -> None:
    context = click.Context(cli)
    for name, line in ChainMap(*main.SECTIONS.values()).items():
        command = cli.get_command(context, name)
        assert command is not None
        assert (command.help or "").splitlines()[0] == line


def test_help_lists_exit_codes(terminal: Terminal) -> None:
    help_text = " ".join(terminal.type("--help").out.split())
    for code, meaning in exit_codes.MEANINGS.items():
        assert f"{code} {meaning}" in help_text


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (InvalidConfiguration, exit_codes.CONFIGURATION),
        (UnreadableConfiguration, exit_codes.CONFIGURATION),
        (AddressInUse, exit_codes.START),
        (DataDirectoryLocked, exit_codes.START),
        (DiskFull, exit_codes.START),
        (NodeUnreachable, exit_codes.UNREACHABLE),
        (NotFound, exit_codes.FAILED),
    ],
)
def test_errors_have_exit_codes(error: type[PerdureError], code: int) -> None:
    assert exit_codes.exit_code(error("")) == code


def test_all_errors_have_listed_exit_code() -> None:
    assert {exit_codes.exit_code(kind("")) for kind in catalogue().values()} <= set(
        exit_codes.MEANINGS
    )


def test_version(terminal: Terminal) -> None:
    assert terminal.type("--version").out == f"perdure {perdure.__version__}\n"
    assert terminal.type("version", "--json").json["version"] == perdure.__version__
    assert perdure.__version__ in terminal.type("version").out
    assert terminal.type("version", "--json").json["code"] == "interpreted"


def test_wrong_command_line_is_usage_error(terminal: Terminal) -> None:
    for words in (["nonsense"], ["deployments", "register"], ["--nonsense"]):
        done = terminal.type(*words)
        assert done.code == exit_codes.USAGE
        assert done.out == ""
        assert "perdure" in done.err


def test_ids_may_not_be_empty(terminal: Terminal) -> None:
    """The node would look for something else at the path without the id."""
    for words in (
        ["invocations", "describe", ""],
        ["invocations", "cancel", "--yes", " "],
        ["invocations", "watch", ""],
        ["deployments", "remove", ""],
        ["services", "describe", ""],
        ["nodes", "drain", ""],
    ):
        done = terminal.type(*words)
        assert done.code == exit_codes.USAGE
        assert "the value is empty" in done.err
    assert identifier(" inv_1\r\n") == "inv_1"


def test_unreachable_node_has_advice(terminal: Terminal, free_port: int) -> None:
    done = terminal.type("deployments", "list", "--admin-url", f"127.0.0.1:{free_port}")
    assert done.code == exit_codes.UNREACHABLE
    assert done.out == ""
    assert f"[CLI0001] can't connect to http://127.0.0.1:{free_port}" in done.err
    assert "connection refused" in done.err
    assert "perdure up" in done.err


def test_unknown_host_is_reported(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    def getaddrinfo(*_: object, **__: object) -> NoReturn:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)  # tests send no DNS requests
    done = terminal.type("services", "list", "--admin-url", "http://nowhere.invalid:1")
    assert done.code == exit_codes.UNREACHABLE
    assert "http://nowhere.invalid:1" in done.err


def test_admin_address_from_environment(
    terminal: Terminal, free_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RESTATE_ADMIN_URL", "http://elsewhere.invalid")
    monkeypatch.setenv("PERDURE_ADMIN_URL", f"http://127.0.0.1:{free_port}")
    assert f"127.0.0.1:{free_port}" in terminal.type("services", "list").err


@pytest.mark.parametrize("url", ["ftp://x", "http://", "http://x:99999", "http://a..b"])
def test_bad_admin_address_is_usage_error(terminal: Terminal, url: str) -> None:
    done = terminal.type("services", "list", "--admin-url", url)
    assert done.code == exit_codes.USAGE
    assert "is not a valid URL" in done.err


def test_bug_is_reported_with_traceback(
    terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(VERBS, "broken", "development")
    done = terminal.type("broken")
    assert done.code == exit_codes.BUG
    assert "Traceback" in done.err
    assert "this is a bug in perdure" in done.err


def test_main_exits_with_code(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as left:
        main.main(["nonsense"])
    assert left.value.code == exit_codes.USAGE
    assert "nonsense" in capsys.readouterr().err


def test_control_characters_are_escaped() -> None:
    assert plain("a\x1b[31mb\nc\u202e") == "a\\x1b[31mb\\nc\\u202e"
    assert plain("Grüße 🎉") == "Grüße 🎉"
    assert [plain(value) for value in (None, True, 3, {"a": 1})] == ["", "yes", "3", '{"a": 1}']


def test_version_imports_little() -> None:
    program = (
        "import sys; from perdure.cli.main import run; run(['--version']); "
        "print([n for n in ('rich', 'asyncio', 'ssl', 'perdure.server.node') if n in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.stdout.splitlines()[-1] == "[]", done.stdout + done.stderr


@pytest.mark.slow
def test_closed_pipe_is_no_error() -> None:
    program = "from perdure.cli.main import main; main(['config', '--json'])"
    process = subprocess.Popen(
        [sys.executable, "-c", program], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    assert process.stderr is not None
    process.stdout.close()
    assert process.stderr.read() == ""
    process.stderr.close()
    assert process.wait(timeout=DEADLINE_SECONDS) == exit_codes.FAILED


def test_argument_with_invalid_utf8_is_usage_error(terminal: Terminal) -> None:
    done = terminal.type("state", "get", "Till", "\udcff")
    assert done.code == exit_codes.USAGE
    assert "UTF-8" in done.err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("redirection", "code", "message"),
    [
        pytest.param(
            ">/dev/full",
            exit_codes.FAILED,
            "no space left",
            marks=pytest.mark.skipif(sys.platform != "linux", reason="needs /dev/full"),
        ),
        (">&-", 0, ""),
        (">/dev/null", 0, ""),
    ],
)
def test_output_failure_is_not_reported_as_bug(redirection: str, code: int, message: str) -> None:
    program = "from perdure.cli.main import main; main(['config', '--set', 'base-dir=é'])"
    done = subprocess.run(
        ["sh", "-c", f'"$0" -c "$1" {redirection}', sys.executable, program],
        capture_output=True,
        text=True,
        env={**os.environ, "PYTHONIOENCODING": "ascii"},
    )
    assert done.returncode == code
    assert message in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize(
    "words",
    [
        ("arn:aws:lambda:eu-central-1:123456789012:function:f:1", "--use-http1.1"),
        ("localhost:9080", "--assume-role-arn", "arn:aws:iam::123456789012:role/r"),
    ],
)
def test_options_must_fit_kind_of_address(terminal: Terminal, words: tuple[str, ...]) -> None:
    done = terminal.type("deployments", "register", *words)
    assert done.code == exit_codes.USAGE
    assert words[1] in done.err


def test_sigterm_ends_first_process_while_loading() -> None:
    program = (
        "import os, signal; from perdure.cli import main; os.getpid = lambda: 1; "
        "main.importlib.import_module = lambda _: signal.raise_signal(signal.SIGTERM); "
        "main.main(['server'])"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (done.returncode, done.stderr.strip()) == (exit_codes.INTERRUPTED, "error: interrupted")


@pytest.mark.parametrize("answer", ["", "maybe\n", None])
def test_question_without_terminal_names_yes(terminal: Terminal, answer: str | None) -> None:
    done = terminal.type("invocations", "kill", "inv_1", answer=answer)
    assert done.code == exit_codes.INTERRUPTED
    assert "add --yes" in done.err and "interrupted" not in done.err


@pytest.mark.parametrize(
    ("words", "meant"),
    [
        (("deployments", "register", "9080"), "http://localhost:9080"),
        (("deployments", "register", "http:/host"), "http://host"),
        (("deployments", "list", "--admin-url", "9070"), "http://localhost:9070"),
    ],
)
def test_wrong_address_names_the_meant_one(
    terminal: Terminal, monkeypatch: pytest.MonkeyPatch, words: tuple[str, ...], meant: str
) -> None:
    def connect(*_: object) -> NoReturn:
        raise AssertionError("the command connects")

    monkeypatch.setattr(socket.socket, "connect", connect)
    done = terminal.type(*words)
    assert done.code == exit_codes.USAGE
    assert f"did you mean {meant}?" in " ".join(done.err.split())


def test_errors_have_no_colours_if_unwanted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    assert style("error:", "red", bold=True) == "\x1b[31m\x1b[1merror:\x1b[0m"
    monkeypatch.setenv("NO_COLOR", "1")
    assert style("error:", "red", bold=True) == "error:"
