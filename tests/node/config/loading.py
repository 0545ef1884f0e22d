"""Resolves a configuration from a file's text, environment variables and flags."""

import tomllib
from collections.abc import Mapping

from perdure.node.config.resolution import File, ResolvedConfig, resolve

Flags = Mapping[tuple[str, ...], tuple[str, str]]


def load(
    toml: str | None = None, env: Mapping[str, str] | None = None, flags: Flags | None = None
) -> ResolvedConfig:
    file = File("perdure.toml", toml, tomllib.loads(toml)) if toml is not None else None
    return resolve(file, env or {}, flags or {})
