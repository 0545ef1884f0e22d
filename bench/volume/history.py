"""Applies the calls of the full node's workload to a partition's tables, without a log or a worker.

The commands equal those that a node logs for ``bench/apps/stored_app.py``, except that all of a
call's effects share one record.
"""

import random

from bench.volume.documents import ENVELOPE_ORDERS, STEP_MS, STEP_ORDERS, STEPS, Documents
from bench.volume.mix import Mix, Request
from perdure.core.hashing import idempotent_invocation_id, workflow_invocation_id
from perdure.core.ids import InvocationId, PartitionId, make_invocation_id
from perdure.core.limits import TIMERS_PER_RECORD_MAX
from perdure.engine.commands.actions import Outcome, Recorded
from perdure.engine.commands.commands import Command, Effects, FireTimers, Invoke
from perdure.engine.commands.effects import Append, CompleteRun, Effect, End
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.state_machine import StateMachine
from perdure.engine.tables.invocations import HandlerKind, Pin, Source, SourceKind, Target
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType

_KINDS = {
    "Bench": HandlerKind.SERVICE,
    "Cart": HandlerKind.EXCLUSIVE,
    "Flow": HandlerKind.WORKFLOW_RUN,
}
_PROTOCOL_VERSION = 7
_HEADERS = [("content-type", "application/octet-stream"), ("content-length", "348")]
# By default, failures are retained for a week. Release 0.11.0 lacks the field.
_FAILURE_RETENTION = {
    name: -7 * 86_400_000 for name in Invoke.__struct_fields__ if name == "failure_retention_ms"
}
_RUNS = [
    # Field 9 is the fingerprint of the step's arguments.
    pb.RunCommandMessage(result_completion_id=number, name="fetch").SerializeToString()
    + b"H\x8f\x9f\xa2%c" % number
    for number in range(1, STEPS + 1)
]
_END = End("application/octet-stream")


class History:
    """Writes one partition's share of the calls. The caller advances the time and flushes.

    With ``is_small``, every payload is a digit, as in ``bench/apps/volume_app.py``.
    """

    def __init__(
        self,
        store: PartitionStore,
        partition: int,
        partitions: int,
        mix: Mix,
        deployment: str,
        retention_ms: int,
        is_small: bool = False,
    ) -> None:
        self._store = store
        self._share = partition, partitions
        self._machine = StateMachine(store, PartitionId(partition), partitions)
        self._mix = mix
        self._pin = Pin(deployment, _PROTOCOL_VERSION)
        self._retention_ms = retention_ms
        self._make_result, self._make_envelope = (
            (lambda: b"3") if is_small else Documents(orders).make
            for orders in (STEP_ORDERS, ENVELOPE_ORDERS)
        )
        self._dice = random.Random()

    def add_call(self, ends_at_ms: int) -> None:
        now_ms = ends_at_ms - STEPS * STEP_MS
        request = self._mix.draw(now_ms, *self._share)
        invoke = self._make_invoke(request, now_ms)
        self._apply(now_ms, invoke)
        effects = Effects(invoke.id, self._store.applied_lsn, self._pin, self._run(request))
        outcome = self._apply(ends_at_ms, effects)
        assert isinstance(outcome, Recorded), outcome

    def expire(self, now_ms: int, due_ms: int = 0) -> None:
        """Fires the retention timers that are due, as a leader does, or all up to ``due_ms``."""
        lower, upper = b"", (max(now_ms, due_ms) + 1).to_bytes(8)
        while True:
            rows = self._store.expiries.scan(lower, TIMERS_PER_RECORD_MAX)
            if not (due := [key for key, _ in rows if key < upper]):
                return
            self._apply(now_ms, FireTimers(due))
            lower = due[-1] + b"\0"

    def _apply(self, now_ms: int, command: Command) -> Outcome:
        store = self._store
        return self._machine.apply(store.applied_lsn + 1, store.applied_epoch, now_ms, command)[0]

    def _make_invoke(self, request: Request, now_ms: int) -> Invoke:
        service, handler, key, idempotency_key = request
        request_number = self._dice.getrandbits(48) if service == "Flow" else 0
        headers = [("x-restate-ingress-path", request.path), *_HEADERS]
        return Invoke(
            id=self._make_id(request, now_ms),
            target=Target(service, handler, key, _KINDS[service]),
            source=Source(SourceKind.INGRESS, request=request_number),
            sink=None,
            execute_at_ms=0,
            idempotency_key=idempotency_key,
            completion_retention_ms=self._retention_ms,
            journal_retention_ms=self._retention_ms,
            input=input_entry(headers, self._make_envelope()),
            **_FAILURE_RETENTION,  # type: ignore[arg-type]
        )

    def _make_id(self, request: Request, now_ms: int) -> InvocationId:
        service, handler, key, idempotency_key = request
        if idempotency_key is not None:
            return idempotent_invocation_id(service, key, handler, idempotency_key)
        if service == "Flow":
            assert key is not None
            return workflow_invocation_id(service, key)
        return make_invocation_id(request.partition_key, now_ms << 80 | self._dice.getrandbits(80))

    def _run(self, request: Request) -> list[Effect]:
        effects: list[Effect] = []
        if request.service == "Cart":
            visits = pb.Value(content=b"%d" % self._dice.randrange(100))
            read = pb.GetEagerStateCommandMessage(key=b"visits", value=visits)
            write = pb.SetStateCommandMessage(key=b"visits", value=visits)
            effects.append(Append(MessageType.GET_EAGER_STATE_COMMAND, read.SerializeToString()))
            effects.append(Append(MessageType.SET_STATE_COMMAND, write.SerializeToString()))
        for number, run in enumerate(_RUNS, 1):
            result = pb.NotificationMessage(completion_id=number)
            result.value.content = self._make_result()
            effects.append(Append(MessageType.RUN_COMMAND, run))
            effects.append(CompleteRun(number, result.SerializeToString(), False))
        output = pb.OutputCommandMessage()
        output.value.content = self._make_envelope()
        return [*effects, Append(MessageType.OUTPUT_COMMAND, output.SerializeToString()), _END]
