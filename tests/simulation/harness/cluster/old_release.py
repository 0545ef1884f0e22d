"""Makes simulated leaders write the logs that a release before the previous one wrote.

The state machine still applies every version, but leaders no longer work at the old ones. These
patches restore as much of the old leaders as the simulated service needs.
"""

from collections.abc import Generator, Iterator
from contextlib import contextmanager
from unittest.mock import patch

from msgspec.structs import replace
from tests.engine.command_versions import needed_version

from perdure.engine.commands.apply_version import (
    ARCHIVED_FAILURES,
    ATTEMPT_HISTORIES,
    INVOKED_INDEX,
    RATE_LIMITED_RETRIES,
)
from perdure.engine.commands.commands import Effects
from perdure.engine.commands.effects import (
    Append,
    AttemptFailed,
    BackOff,
    Effect,
    RecordAttempt,
    RecordRetry,
)
from perdure.engine.tables.invocations import Status, split_status_key
from perdure.engine.tables.journal import CallInfo
from perdure.node.invoker.scheduling.backlog import Backlog
from perdure.node.partition import leader
from perdure.node.partition.leader import Leader
from perdure.node.partition.processor import OnApplied

_FAILURE_DEPLOYMENTS = 8  # the version since which a failure names its deployment
_INVOKED_MAX = 1_000  # more than any seed has


@contextmanager
def old_leaders() -> Generator[None]:
    """Lets leaders work at any apply version, and log only the commands that it allows."""
    propose_effects, load_backlog = Leader.propose_effects, Backlog.load

    def propose_old_effects(self: Leader, command: Effects, on_applied: OnApplied) -> None:
        effects = [*_downgrade(command.effects, self._processor.store.apply_version)]
        if effects or not command.effects:  # Nothing waits for a record of only attempt history.
            propose_effects(self, replace(command, effects=effects), on_applied)

    def load_old_backlog(self: Backlog) -> None:
        if self._store.apply_version >= INVOKED_INDEX:
            load_backlog(self)
            return
        rows = self._store.scan_statuses(Status.INVOKED, Status.INVOKED, b"", _INVOKED_MAX)
        for key, session in rows:
            id = split_status_key(key)[2]
            self._windows.put(self._find_queue(id), (session, id))

    with (
        terms_without_a_raise(),
        patch.object(leader, "needed_version", needed_version),
        patch.object(Leader, "propose_effects", propose_old_effects),
        patch.object(Backlog, "load", load_old_backlog),
    ):
        yield


@contextmanager
def terms_without_a_raise() -> Generator[None]:
    """Lets a term begin at the apply version that the tables have."""
    with patch.object(leader, "LIVE_VERSION_MIN", 1):
        yield


def _downgrade(effects: list[Effect], version: int) -> Iterator[Effect]:
    """Leaves out the effects and fields that were introduced after ``version``."""
    for effect in effects:
        match effect:
            case RecordAttempt() | RecordRetry() if version < ATTEMPT_HISTORIES:
                pass
            case BackOff() if version < RATE_LIMITED_RETRIES:
                yield replace(effect, needs_start=False)
            case AttemptFailed(event) if version < _FAILURE_DEPLOYMENTS:
                yield AttemptFailed(replace(event, deployment_id=""))
            case Append(call=CallInfo() as call) if version < ARCHIVED_FAILURES:
                yield replace(effect, call=replace(call, failure_retention_ms=0))
            case _:
                yield effect
