"""Suggests what to type instead of an unknown command or option.

These are suggestions rather than aliases, so that every operation keeps a single name.
"""

from collections.abc import Sequence
from difflib import get_close_matches

import click

from perdure.cli.permissions import PERMISSIONS

_START = "run a program with `perdure dev FILE`, or with `perdure up FILE` in production"
# Words that other tools use for a top-level command.
_COMMANDS = {
    ("start", "serve"): _START,
    ("stop", "down"): "a node runs in the foreground: press Ctrl-C there, or send it SIGTERM",
    ("logs", "tail"): "nodes and workers log to their own stderr. For an invocation's errors and "
    "log lines, use `perdure invocations describe ID`",
    ("invoke", "send", "exec"): "call a handler with `perdure call SERVICE/HANDLER`",
    ("attach", "result"): "wait for a result with `perdure call --attach ID`",
    (
        "ps",
        "ls",
        "jobs",
        "tasks",
        "runs",
        "workflow",
        "workflows",
    ): "use `perdure invocations list`",
    ("status", "health"): "use `perdure cluster status` or `perdure doctor`",
    ("deploy", "restart"): "switch workers to new code with `perdure reload`",
    ("new", "create"): "create a project with `perdure init`",
    (
        "ui",
        "dashboard",
    ): "a running node serves the web UI, at http://localhost:9070/ui/ by default",
    ("help",): "use `perdure --help`, or `perdure COMMAND --help`",
}
# Subcommands that are easily confused with each other.
_SYNONYMS = (
    ("list", "ls"),
    ("describe", "show", "get", "view", "info", "status", "logs"),
    ("remove", "purge", "clear", "delete", "rm"),
    ("create", "put", "register", "set", "add"),
    ("cancel", "stop"),
)
_ADDRESS_OPTIONS = ("--port", "-p", "--host", "--address", "--bind", "--url", "--server")
_SUGGESTIONS_MAX = 3


def advise(error: click.UsageError, arguments: Sequence[str]) -> tuple[str, str] | None:
    """Returns a message and a next step, or None if there is nothing to add to click's error."""
    if (context := error.ctx) is None:
        return None
    if isinstance(error, click.NoSuchOption):
        advice = _advise_option(context.command, error.option_name)
        message = f"`{context.command_path}` has no option {error.option_name}"
        return (message, advice) if advice else None
    if context.command.name == "reload" and any(each.endswith(".py") for each in arguments):
        return (
            "`perdure reload` doesn't take a file",
            "run `perdure reload` to reload the program that is running. `perdure dev` reloads "
            "whenever you save",
        )
    group, depth = context.command, context.command_path.count(" ")
    if not isinstance(group, click.Group) or depth >= len(arguments):
        return None
    word, names = arguments[depth], group.list_commands(context)
    if word in names or word.startswith("-"):
        return None
    path, lower = context.command_path, word.lower()
    advice = _advise_subcommand(path, lower, names) if depth else _advise_command(lower, names)
    return f"`{path}` has no command {word!r}", advice or f"see `{path} --help`"


def _advise_option(command: click.Command, option: str) -> str:
    options = {name for parameter in command.params for name in parameter.opts}
    if option in _ADDRESS_OPTIONS and "--ingress-address" in options:
        return (
            "use --ingress-address 127.0.0.1:8081 for calls, and --admin-address 127.0.0.1:9071 "
            "for the web UI and commands"
        )
    if option in _ADDRESS_OPTIONS and "--admin-url" in options:
        return "select a node with --admin-url, such as --admin-url localhost:9071"
    if command.name == "call":
        return "pass the handler's arguments as NAME=VALUE, or see `perdure call --help`"
    if isinstance(command, click.Group):
        return "put options after the full command, as in `perdure services list --json`"
    return ""


def _advise_command(word: str, names: list[str]) -> str:
    for words, advice in _COMMANDS.items():
        if word in words:
            return advice
    if word.endswith(".py"):
        return _START
    # This table lists subcommands without importing them.
    nested = [name for name in PERMISSIONS if name.endswith(f" {word}")]
    nested.sort(key=lambda name: not name.startswith("invocations"))
    return _suggest("perdure", nested or get_close_matches(word, names, n=1))


def _advise_subcommand(path: str, word: str, names: list[str]) -> str:
    synonyms = [name for words in _SYNONYMS if word in words for name in words if name in names]
    similar = synonyms or get_close_matches(word, names, n=1)
    return _suggest(path, similar) or f"choose from {', '.join(names)}"


def _suggest(path: str, names: list[str]) -> str:
    commands = " or ".join(f"`{path} {name}`" for name in names[:_SUGGESTIONS_MAX])
    return f"did you mean {commands}?" if commands else ""
