"""Builds the handler call for each run of a schedule.

The leader resolves the handler before proposing the call. The state machine can't do that
deterministically, because the service registry isn't part of the log.
"""

from collections.abc import Callable
from datetime import UTC, datetime

import msgspec

from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import BadRequest
from perdure.core.hashing import run_uuid, service_bucket_partition_key
from perdure.core.ids import make_invocation_id, partition_key_of
from perdure.core.schedule_times import LOCAL_TIME_HEADER, PLANNED_HEADER, SCHEDULE_HEADER
from perdure.engine.commands.commands import Invoke
from perdure.engine.schedules import run_sink
from perdure.engine.tables.invocations import HandlerKind, Source, SourceKind
from perdure.engine.tables.schedules import Definition, Schedule
from perdure.node.registry.calls import HandlerCall, parse_handler_path, resolve
from perdure.node.registry.catalogue import Catalogue
from perdure.node.schedules.fields import call_headers
from perdure.node.schedules.zones import find_zone

PLANNED_IN_KEY = "{planned-at}"
"""A placeholder for the planned time in a key, which gives each run a separate workflow."""


class RunCalls:
    """Builds the ``Invoke`` commands for scheduled runs."""

    def __init__(self, catalogue: Callable[[], Catalogue], clock: Clock, entropy: Entropy) -> None:
        self.catalogue = catalogue
        self._clock = clock
        self._entropy = entropy

    def make(self, name: str, row: Schedule, planned_ms: int, *, is_forced: bool = False) -> Invoke:
        """Returns the command that starts one run of the schedule ``name``.

        ``planned_ms`` is the run's planned time. The same run always gets the same invocation ID,
        unless ``is_forced`` is true, because a retained invocation would prevent the repetition.

        Raises:
            NotFound: The handler isn't registered.
            BadRequest: The call isn't valid for the handler.
        """
        catalogue, planned_at = self.catalogue(), _format_time(planned_ms)
        path = row.definition.call.replace(PLANNED_IN_KEY, planned_at)
        service, key, handler = parse_handler_path(path, catalogue)
        call = HandlerCall(
            service=service,
            handler=handler,
            key=key,
            input=row.definition.input,
            headers=(
                *call_headers(row.definition),
                (SCHEDULE_HEADER, name),
                (PLANNED_HEADER, planned_at),
                (LOCAL_TIME_HEADER, _format_local_time(planned_ms, row.definition.times.zone)),
            ),
            sink=run_sink(name, row.created_lsn, planned_ms),
            flow=row.definition.flow,
        )
        source = Source(SourceKind.SCHEDULE, target=name)
        made = resolve(catalogue, call, source, self._clock, self._entropy)
        if made.target.kind == HandlerKind.WORKFLOW_RUN:
            return made
        uuid = run_uuid(name, self._entropy.bits(64) if is_forced else row.created_lsn, planned_ms)
        partition_key = partition_key_of(made.id)
        if key is None and call.flow is None and made.coalescing is None:
            partition_key = service_bucket_partition_key(service, uuid)
        return msgspec.structs.replace(made, id=make_invocation_id(partition_key, uuid))


def check_workflow(definition: Definition, kind: int) -> None:
    """Checks that a recurring schedule uses a new workflow key for each run.

    Does nothing unless the schedule starts a workflow.

    Raises:
        BadRequest: The key is constant. A workflow runs once per key, so later runs would be
            rejected.
    """
    times = definition.times
    if kind == HandlerKind.WORKFLOW_RUN and (times.cron or times.every):
        service, _, handler = definition.call.split("/")
        if PLANNED_IN_KEY not in definition.call:
            raise BadRequest(
                f"a workflow runs once per key: write {service}/{PLANNED_IN_KEY}/{handler}, so "
                "that each run gets a different key"
            )


def _format_time(ms: int) -> str:
    """Formats a time like ``2026-01-31T12:00:00Z``, adding milliseconds only if needed."""
    moment = datetime.fromtimestamp(ms / 1000, UTC).replace(tzinfo=None)
    return f"{moment.isoformat(timespec='milliseconds' if ms % 1000 else 'seconds')}Z"


def _format_local_time(ms: int, zone_name: str) -> str:
    zone = find_zone(zone_name)
    moment = datetime.fromtimestamp(ms / 1000, zone)
    return f"{moment.isoformat(timespec='milliseconds' if ms % 1000 else 'seconds')}[{zone}]"
