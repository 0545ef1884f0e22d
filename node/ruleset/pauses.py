"""Adds and removes service pauses, which are named ``Service`` or ``Service/handler``."""

from msgspec.structs import replace

from perdure.core.errors import Conflict
from perdure.engine.tables.ruleset import ServicePause
from perdure.node.ruleset.register import Ruleset


def with_pause(ruleset: Ruleset, target: str, now_ms: int) -> Ruleset:
    """Pauses ``target``. An existing pause keeps its start time."""
    return replace(ruleset, pauses={target: ServicePause(now_ms), **ruleset.pauses})


def without_pause(ruleset: Ruleset, target: str) -> Ruleset:
    """Resumes a handler, or a service with all of its handlers.

    Raises:
        Conflict: The handler would stay paused, because its whole service is.
    """
    service, _, handler = target.partition("/")
    if handler and service in ruleset.pauses:
        raise Conflict(
            f"{target} can't be resumed while all of {service} is paused: run "
            f"`perdure services resume {service}`"
        )
    lifted = pauses_within(ruleset, target)
    kept = {name: pause for name, pause in ruleset.pauses.items() if name not in lifted}
    return replace(ruleset, pauses=kept)


def pauses_within(ruleset: Ruleset, target: str) -> dict[str, ServicePause]:
    """Returns the pauses of ``target`` and, if it is a service, of its handlers."""
    pauses = ruleset.pauses.items()
    return {name: pause for name, pause in pauses if target in (name, name.partition("/")[0])}
