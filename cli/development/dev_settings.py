"""Builds the ``perdure dev`` configuration from flags, the environment and the config file."""

from pathlib import Path

from msgspec.structs import replace

from perdure.node.config.enums import LogLevel
from perdure.node.config.ignored_settings import Ignored, check_ignored
from perdure.node.config.model import Config
from perdure.node.config.modes import Mode, Risk
from perdure.node.config.resolution import ResolvedConfig, SourceKind, build_config
from perdure.server.first_start import has_data

_FOLDER = Path(".perdure")
# The environment may point to a real server's data, whose invocations mustn't run development code.
_NEEDS_FLAG = "`perdure dev` uses a server's data directory only with --base-dir"


def configure_dev(loaded: ResolvedConfig, *, is_in_memory: bool) -> tuple[Config, list[str]]:
    """Returns the configuration for ``perdure dev``, and warnings about ignored settings.

    Raises:
        InvalidConfiguration: An unsupported setting can't safely be ignored, for example because
            data would be lost.
    """
    values = {
        each.path: value for each, value, _ in loaded.rows() if Mode.DEV in each.applies.modes
    }
    config = build_config(values)
    if "log-level" not in loaded.given:
        config = replace(config, log_level=LogLevel.WARNING)
    notices = []
    source = loaded.sources.get("base-dir")
    if source is None or source.kind is not SourceKind.FLAG or is_in_memory:
        config = replace(config, base_dir=_FOLDER)
        if source is not None:
            reason = "it has no effect with --memory" if is_in_memory else _NEEDS_FLAG
            notices.append(Ignored("base-dir", source.name, reason).notice)
    exposure = Risk.INGRESS | Risk.ADMIN
    if not is_in_memory and not has_data(config):
        exposure |= Risk.DATA
    return config, [*check_ignored(loaded, Mode.DEV, exposure), *notices]
