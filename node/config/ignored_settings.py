"""Detects settings that were specified but have no effect.

These normally cause only a warning, because one file is often shared between a laptop and a
cluster. Startup fails only if ignoring a setting would lose data or leave a port unprotected.
"""

from collections.abc import Iterator, Mapping

import msgspec

from perdure.core.errors import InvalidConfiguration
from perdure.node.config.model import Config, Setting
from perdure.node.config.modes import MODE_PHRASES, Mode, Risk, describe_conditions
from perdure.node.config.resolution import ResolvedConfig

_EMPTY = (None, (), False)
_PLAIN_HTTP = ("tls.required", "false")


class Ignored(msgspec.Struct, frozen=True):
    """A configured setting that has no effect, with the reason and the risk of ignoring it."""

    key: str
    source: str
    reason: str
    risk: Risk = Risk.NONE

    @property
    def notice(self) -> str:
        return f"{self.key} ({self.source}) is ignored: {self.reason}"


def server_mode(config: Config) -> Mode:
    """Returns the run mode that ``perdure up`` and ``perdure server`` use for ``config``."""
    if config.is_clustered:
        return Mode.CLUSTER
    return Mode.PROCESSES if config.engine_processes > 1 else Mode.SINGLE


def find_ignored(
    loaded: ResolvedConfig, mode: Mode, *, has_program: bool = False
) -> Iterator[Ignored]:
    """Yields the explicitly configured settings that have no effect in ``mode``.

    A setting isn't reported if it merely restates a default of ``none`` or ``false``.
    """
    rows = list(loaded.rows())
    texts = {each.key: each.kind.show(value) for each, value, _ in rows if value not in _EMPTY}
    for setting, value, source in rows:
        is_default = value == setting.default
        if setting.key not in loaded.given or (is_default and value in _EMPTY):
            continue
        if reason := _find_reason(setting, mode, texts, has_program):
            shown = setting.kind.show(value)
            is_harmless = is_default or shown == "open" or (setting.key, shown) == _PLAIN_HTTP
            risk = Risk.NONE if is_harmless else setting.applies.risk
            yield Ignored(setting.key, source.name, reason, risk)


def check_ignored(
    loaded: ResolvedConfig, mode: Mode, exposure: Risk, *, has_program: bool = False
) -> list[str]:
    """Checks that the ignored settings are harmless.

    Returns the notices to log at startup. ``exposure`` selects the risks to check. It should
    include a flag for each port that the node listens on, plus ``Risk.DATA`` if the node has no
    data yet.

    Raises:
        InvalidConfiguration: Ignoring a setting would lose data or leave a port unprotected.
    """
    ignored = list(find_ignored(loaded, mode, has_program=has_program))
    for entry in ignored:
        if risk := entry.risk & exposure:
            danger = "start without its data" if Risk.DATA in risk else "leave a port unprotected"
            raise InvalidConfiguration(
                f"{entry.key} ({entry.source}) can't be applied: {entry.reason}. Ignoring it would "
                f"make the node {danger}. If you intend this, remove the setting"
            )
    return [*loaded.notices, *(each.notice for each in ignored)]


def find_too_late(
    loaded: ResolvedConfig, fixed: Mapping[str, str], mode: Mode
) -> Iterator[Ignored]:
    """Yields the configured settings that conflict with the existing data.

    Some settings can't be changed once data exists, so a new value is ignored. ``fixed`` maps their
    keys to the values in effect. A setting is reported only if the user specified a different
    value.
    """
    for setting, value, source in loaded.rows():
        actual = fixed.get(setting.key)
        is_wanted = setting.key in loaded.given and value is not None
        is_read = actual is not None and mode in setting.applies.modes
        if is_wanted and is_read and actual != setting.kind.show(value):
            reason = f"it applies only to new data, and the existing data has {actual}"
            if setting.key in ("cluster.replication", "cluster.partition-replicas"):
                reason += ": see `perdure cluster copies`"
            yield Ignored(setting.key, source.name, reason)


def _find_reason(setting: Setting, mode: Mode, texts: Mapping[str, str], has_program: bool) -> str:
    def holds(condition: str) -> bool:
        key, _, start = condition.partition("=")
        return key in texts and texts[key].startswith(start)

    applies = setting.applies
    if mode not in applies.modes:
        return f"it has no effect {MODE_PHRASES[mode]}"
    if applies.needs and not any(map(holds, applies.needs)):
        return f"it needs {describe_conditions(applies.needs)}"
    if obstacles := tuple(filter(holds, applies.unless)):
        return f"it has no effect with {describe_conditions(obstacles)}"
    if has_program and applies.program_needs and not any(map(holds, applies.program_needs)):
        return "it has no effect on a standalone node that runs a program: use --grace"
    return ""
