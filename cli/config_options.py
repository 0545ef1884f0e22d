"""Options of commands that read the configuration, such as ``--base-dir`` and ``--set``."""

import functools
from collections.abc import Callable
from pathlib import Path

import click
from msgspec.structs import replace

from perdure.core.limits import WORKERS_MAX
from perdure.node.config.loader import load
from perdure.node.config.resolution import SETTINGS, Loaded, SourceKind, ValueSource
from perdure.node.config.restate_keys import KeyPath

# Settings with their own option. All others are set with ``--set``.
FLAGS: dict[str, KeyPath] = {
    "--base-dir": ("base-dir",),
    "--node-name": ("node-name",),
    "--cluster-name": ("cluster-name",),
    "--bind-ip": ("bind-ip",),
    "--bind-address": ("bind-address",),
    "--ingress-address": ("ingress", "bind-address"),
    "--admin-address": ("admin", "bind-address"),
    "--log-level": ("log-level",),
    "--log-format": ("log-format",),
}


def settings_options(command: Callable[..., int | None]) -> Callable[..., int | None]:
    """Adds the options. The command gets the ``Loaded`` configuration as first argument."""

    @functools.wraps(command)
    def wrapped(
        config_file: Path | None, assignments: tuple[str, ...], **arguments: object
    ) -> int | None:
        given = {name: arguments.pop(_parameter(name)) for name in FLAGS}
        flags = {FLAGS[name]: (str(raw), name) for name, raw in given.items() if raw is not None}
        for text in assignments:
            key, equals, raw = text.partition("=")
            if not equals:
                raise click.UsageError(f"--set {text}: write --set key=value")
            flags[_path(key.strip())] = raw.strip(), f"--set {key.strip()}"
        return command(load(config_file, flags), **arguments)

    decorated: Callable[..., int | None] = click.option(
        "--set",
        "assignments",
        multiple=True,
        metavar="KEY=VALUE",
        help="Sets any setting, such as invoker.abort-timeout=5m. May be repeated.",
    )(wrapped)
    for name in reversed(FLAGS):
        setting = SETTINGS[FLAGS[name]]
        decorated = click.option(name, metavar=setting.kind.name.upper(), help=setting.meaning)(
            decorated
        )
    return click.option(
        "--config-file",
        type=click.Path(path_type=Path),
        metavar="FILE",
        help="TOML file with settings. Also PERDURE_CONFIG.",
    )(decorated)


def engine_processes_option(command: Callable[..., int | None]) -> Callable[..., int | None]:
    """Adds ``--engine-processes`` below ``settings_options``, where it overrides the setting."""

    @functools.wraps(command)
    def wrapped(loaded: Loaded, engine_processes: int | None, **arguments: object) -> int | None:
        if engine_processes is not None:
            config = replace(loaded.config, engine_processes=engine_processes)
            source = ValueSource(SourceKind.FLAG, "--engine-processes")
            sources = {**loaded.sources, "engine-processes": source}
            loaded = replace(loaded, config=config, sources=sources)
        return command(loaded, **arguments)

    return click.option(
        "--engine-processes",
        "--workers",
        "engine_processes",
        type=click.IntRange(1, WORKERS_MAX),
        help="Number of server processes on this machine, each of which uses one CPU core. "
        "--workers is the former name; --processes sets the number of workers for a program.  "
        "[default: 1]",
    )(wrapped)


def _parameter(flag: str) -> str:
    return flag.removeprefix("--").replace("-", "_")


def _path(key: str) -> KeyPath:
    path = tuple(part.replace("_", "-") for part in key.split("."))
    if path not in SETTINGS:
        from difflib import get_close_matches

        close = get_close_matches(key, [setting.key for setting in SETTINGS.values()], n=1)
        raise click.UsageError(
            f"--set {key}: no such setting"
            + (f"; did you mean {close[0]}?" if close else "; `perdure config` lists all")
        )
    return path
