"""Generates docs/cli.md from the commands' help texts."""

import argparse
import inspect
import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import click

from perdure.cli import exit_codes
from perdure.cli.config_options import settings_options
from perdure.cli.main import SECTIONS, cli
from perdure.cli.options import client_options
from perdure.cli.permissions import PERMISSIONS
from perdure.sdk.serving import command_line

COMMAND = "make generate"

_INTRODUCTION = f"""\
# Command line reference

<!-- This page is generated. To update it, run `{COMMAND}`. -->

The `perdure` command runs nodes and workers, and manages them through the admin API. Add `--help`
to any command to see its part of this page, or run `perdure --version` to print the version.

## Connecting to a node

By default, commands talk to the node whose data is in `./perdure-data`, or in the directory that
`PERDURE_BASE_DIR` and your other environment variables select. They use its Unix socket,
`admin.sock`, which needs no API key but is accessible only to root and the node's user. For
example, `docker exec NODE perdure deployments list` works without any options. If no local node is
running, commands fall back to `http://localhost:9070`, with a warning if the directory contains
another node's data.

To reach another node, pass `--admin-url`. In a cluster you can use any node, and you get that
node's view of the cluster. Commands that only inspect a cluster also work on a single node. For a
node with [TLS](tls.md), use an `https://` URL, and add `--ca-file` if a private authority signed
its certificate.

If the node [requires authentication](security.md), set `PERDURE_AUTH_TOKEN` to an API key or token,
or `PERDURE_AUTH_TOKEN_FILE` to a file that contains one. Commands then send it as
`Authorization: Bearer …` and don't use the Unix socket. Each command below lists the permissions
that it needs; selecting invocations with filters instead of ids also requires `look`.

`RESTATE_ADMIN_URL` and `RESTATE_AUTH_TOKEN` are accepted as alternatives to the `PERDURE_`
variables.

## Output and scripting

Commands write data to stdout and messages to stderr, so you can always pipe `--json` output into a
tool such as `jq`. Tables have one line per row. On a terminal, long values are truncated to fit,
but `--json` always prints them in full.

Destructive commands ask for confirmation. Pass `--yes` in scripts and CI, where there is no
terminal to prompt on.

With `--json`, `perdure up` and `perdure server` print one line per engine process when the node is
ready. If you configure port 0, the node picks a free port and reports it here:

```json
{{"event": "ready", "pid": 4711, "ingress_url": "http://127.0.0.1:8080/", \
"admin_url": "http://127.0.0.1:9070/", "node_url": "http://127.0.0.1:5122/", \
"data_directory": "/srv/perdure-data/node-1", "started_in_ms": 140, "records_replayed": 0}}
```

## Signals

SIGTERM, SIGHUP, SIGQUIT and Ctrl-C shut a node down gracefully. It stops accepting calls, responds
to callers that are still waiting, and flushes its tables. It waits for those callers for up to
`shutdown-timeout`, or until it receives a second signal. Killing a node doesn't lose any data
either.

SIGUSR1 makes a node log its configuration, and SIGUSR2 makes it log what each of its tasks is
waiting for.

## Shell completion

To complete commands and file names in Bash, add this line to `~/.bashrc`. For Zsh or fish, replace
`bash` with `zsh` or `fish`.

```shell
eval "$(_PERDURE_COMPLETE=bash_source perdure)"
```"""

# Options that many commands share, which the page lists only once.
_SHARED = {
    "Connection options": (client_options, "These options apply to commands that contact a node."),
    "Settings options": (
        settings_options,
        "These options apply to commands that read a node's [configuration](configuration.md).",
    ),
}

# Notes at the end of a help text: `[env var: X; default: Y]`, or argparse's `(default: Y)`.
_NOTES = re.compile(r"\s+[\[(]((?:env var|default): .*)[\])]$")
# Code, or text that Markdown should show as code: a quoted example, an option or a URL.
_CODE = re.compile(
    r"`[^`]+`|(?<!\w)'[^']+'(?!\w)|(?<![\w-])--[a-z][\w-]*|\b[a-z]+:(?://|\{|/|NAME)\S*[^\s.,]"
)


class _Option(NamedTuple):
    """A row in a table of options."""

    usage: str
    description: str
    default: str
    variable: str


def render() -> str:
    """Returns the CLI reference, docs/cli.md, as Markdown.

    Raises:
        ValueError: A command or an option has no help text.
    """
    codes = ((str(code), meaning) for code, meaning in exit_codes.MEANINGS.items())
    blocks = [
        _INTRODUCTION,
        "## Exit codes",
        _table(("Code", "Meaning"), codes),
        "Error messages include a code such as META0003, which you can look up in the "
        "[error reference](errors/README.md).",
    ]
    shared: dict[str, list[_Option]] = {}
    for title, (decorate, sentence) in _SHARED.items():
        options = _click_options(click.command()(decorate(lambda *_, **__: None)))
        shared[title] = [each for each in options if each.usage != "`--json`"]
        blocks += [f"## {title}", sentence, _options_table(shared[title])]
    for (title, _), section in SECTIONS.items():
        blocks.append(f"## {title}")
        for name in section:
            command = cli.get_command(click.Context(cli), name)
            assert command is not None
            blocks += _describe(name, command, shared)
    return "\n\n".join(blocks) + "\n"


def _describe(path: str, command: click.Command, shared: dict[str, list[_Option]]) -> Iterator[str]:
    """Yields the Markdown blocks for a command and its subcommands."""
    yield f"{'####' if ' ' in path else '###'} perdure {path}"
    if path == "run":  # the SDK parses its arguments, because it must work without click
        parser = command_line._parser()
        arguments = [str(each.metavar) for each in parser._actions if not each.option_strings]
        pieces, text = ["[OPTIONS]", *arguments], parser.description
        options = _argparse_options(parser)
    else:
        pieces, text = command.collect_usage_pieces(click.Context(command)), command.help
        options = _click_options(command)
    if not text:
        raise ValueError(f"perdure {path} has no help text")
    yield from map(_paragraph, inspect.cleandoc(text).split("\n\n"))
    if isinstance(command, click.Group):
        for name, inner in command.commands.items():
            yield from _describe(f"{path} {name}", inner, shared)
        return
    yield f"```text\nperdure {path} {' '.join(pieces)}\n```"
    links = []
    for title, common in shared.items():
        if set(common) <= set(options):
            options = [each for each in options if each not in common]
            links.append(f"the [{title.lower()}](#{title.lower().replace(' ', '-')})")
    if options:
        yield _options_table(options)
    notes = [f"Also accepts {' and '.join(links)}."] if links else []
    if path in PERMISSIONS:
        notes.append(f"Required permissions: {_inline(PERMISSIONS[path])}.")
    if notes:
        yield " ".join(notes)


def _click_options(command: click.Command) -> list[_Option]:
    found = []
    for option in command.params:
        if not isinstance(option, click.Option):
            continue
        usage = ", ".join(f"`{name}`" for name in (*option.opts, *option.secondary_opts))
        facts = ["Required."] if option.required else []
        if isinstance(option.type, click.Choice):
            facts.append(f"One of {', '.join(f'`{each}`' for each in option.type.choices)}.")
        elif isinstance(option.type, click.IntRange | click.FloatRange):
            low, high = option.type.min, option.type.max
            facts.append(f"At least {low}." if high is None else f"From {low} to {high}.")
        if not option.is_flag:
            metavar = option.metavar or option.type.name.removesuffix(" range").upper()
            usage = f"{usage[:-1]} {metavar}`"
        default = str(option.default) if option.show_default else ""
        found.append(_option(usage, option.help, default, facts))
    return found


def _argparse_options(parser: argparse.ArgumentParser) -> list[_Option]:
    found = []
    for action in parser._actions:
        if action.help == argparse.SUPPRESS or action.dest == "help":
            continue
        words = [", ".join(f"`{name}`" for name in action.option_strings)[:-1] or "`"]
        if action.nargs != 0:
            words.append(str(action.metavar or action.dest.upper()))
        usage = " ".join(words).replace("` ", "`") + "`"
        found.append(_option(usage, action.help, f"{action.default:g}" if action.default else ""))
    return found


def _option(usage: str, text: str | None, default: str, facts: Iterable[str] = ()) -> _Option:
    """Builds the reference table's row for a command-line option, given its help ``text``.

    A trailing note such as ``[env var: X; default: Y]`` is split off into separate columns.
    ``facts`` are extra sentences to append to the description, such as "Required".
    """
    if not text:
        raise ValueError(f"{usage} has no help text")
    notes: dict[str, str] = {}
    if match := _NOTES.search(text):
        text = text[: match.start()]
        notes = dict(re.findall(r"(env var|default): (.*?)(?:; (?=env var|default)|$)", match[1]))
    sentence = _inline(text[0].upper() + text[1:].removesuffix(".") + ".")
    default, variable = notes.get("default", default), notes.get("env var", "")
    return _Option(usage, " ".join([sentence, *facts]), _value(default), _value(variable))


def _options_table(options: list[_Option]) -> str:
    """Formats options as a table, leaving out empty columns."""
    titles = ("Option", "Description", "Default", "Environment variable")
    used = [index for index in range(len(titles)) if any(row[index] for row in options)]
    return _table([titles[i] for i in used], ([row[i] for i in used] for row in options))


def _table(titles: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    header = list(titles)
    lines = (header, ["---"] * len(header), *rows)
    return "\n".join(
        "| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines
    )


def _paragraph(text: str) -> str:
    if text.startswith("\b"):  # click's marker for preformatted text
        return f"```text{text[1:]}\n```"
    return _inline(" ".join(text.split()))


def _inline(text: str) -> str:
    return _CODE.sub(lambda match: "`" + match[0].strip("`'") + "`", text)


def _value(text: str) -> str:
    return _inline(text) if " " in text or not text else f"`{text}`"


if __name__ == "__main__":
    print(render(), end="")
