"""Loads a node's configuration from a file, environment variables and flags."""

import os
from collections.abc import Mapping
from pathlib import Path

from msgspec.structs import replace

from perdure.core.errors import InvalidConfiguration, UnreadableConfiguration
from perdure.core.text_files import explain_unreadable, read_text
from perdure.node.config.resolution import (
    FOREIGN_PREFIX,
    OWN_PREFIX,
    File,
    ResolvedConfig,
    SourceKind,
    ValueSource,
    resolve,
)
from perdure.node.config.restate_keys import KeyPath
from perdure.node.config.value_types import NAME

# Configuration is written by hand, so anything larger is almost certainly the wrong file.
_FILE_BYTES_MAX = 1024 * 1024


def load(
    config_file: Path | None = None,
    flags: Mapping[KeyPath, tuple[str, str]] | None = None,
    environment: Mapping[str, str] | None = None,
    *,
    is_lenient: bool = False,
) -> ResolvedConfig:
    """Loads the node's configuration from the file, environment variables and flags.

    ``config_file`` defaults to the path in ``PERDURE_CONFIG``, and then ``RESTATE_CONFIG``. With
    ``is_lenient``, invalid settings that are safe to ignore produce notices instead of errors. The
    same goes for an unreadable file, unless it was passed explicitly as ``config_file``.

    Raises:
        InvalidConfiguration: A key is unknown, or a value is not allowed.
        UnreadableConfiguration: The file can't be read, or isn't TOML.
    """
    variables = os.environ if environment is None else environment
    named = variables.get(f"{OWN_PREFIX}CONFIG") or variables.get(f"{FOREIGN_PREFIX}CONFIG")
    path = config_file or (Path(named) if named else None)
    file, notices = None, []
    try:
        file = read_file(path) if path is not None else None
    except UnreadableConfiguration as error:
        if not is_lenient or config_file is not None:
            raise
        notices.append(f"the configuration file is ignored: {error.message}")
    loaded = replace(resolve(file, variables, flags or {}, is_lenient=is_lenient), file=path)
    try:
        loaded = _apply_zone_file(loaded)
    except (InvalidConfiguration, UnreadableConfiguration) as error:
        if not is_lenient and loaded.config.cluster.zone is None:
            raise
        notices.append(f"an invalid setting is ignored: {error.message}")
    return replace(loaded, notices=(*loaded.notices, *notices))


def read_file(path: Path) -> File:
    """Reads and parses a configuration file.

    Raises:
        UnreadableConfiguration: The file can't be read, or isn't TOML.
    """
    import tomllib  # most nodes have no file

    try:
        text = read_text(path, _FILE_BYTES_MAX)
        return File(path.name, text, tomllib.loads(text))
    except tomllib.TOMLDecodeError as error:
        raise UnreadableConfiguration(f"{path} isn't valid TOML: {error}") from error
    except (OSError, ValueError) as error:
        raise UnreadableConfiguration(f"{path} {explain_unreadable(error)}") from error


def _apply_zone_file(loaded: ResolvedConfig) -> ResolvedConfig:
    """Returns ``loaded`` with the zone read from ``cluster.zone-file``, if that setting is used.

    An explicit ``cluster.zone`` takes precedence. If the two zones differ, a notice is added.
    """
    cluster = loaded.config.cluster
    if cluster.zone_file is None:
        return loaded
    try:
        text = read_text(cluster.zone_file).strip()
        zone = NAME.parse(text) if text else None
    except OSError as error:
        raise UnreadableConfiguration(
            f"cluster.zone-file {cluster.zone_file} can't be read: {error.strerror}"
        ) from error
    except ValueError as error:
        raise InvalidConfiguration(
            f"cluster.zone-file {cluster.zone_file} doesn't contain a valid zone: {error}"
        ) from error
    if cluster.zone is not None:
        if zone in (None, cluster.zone):  # our Kubernetes manifests can set both
            return loaded
        notice = f"cluster.zone-file ({zone}) is ignored: cluster.zone overrides it"
        return replace(loaded, notices=(*loaded.notices, notice))
    source = ValueSource(SourceKind.FILE, str(cluster.zone_file))
    return replace(
        loaded,
        config=replace(loaded.config, cluster=replace(cluster, zone=zone)),
        sources={**loaded.sources, "cluster.zone": source},
    )
