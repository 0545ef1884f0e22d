"""Warns of what a rerun no longer guarantees: old idempotency keys, deadlines and earlier runs.

None of them is a reason to skip an invocation. Only the operator knows how long a provider
remembers keys, and whether a deadline was just a time limit.
"""

import re
from collections.abc import Collection, Iterable, Iterator
from math import inf

from perdure.admin.api.http.context import Context
from perdure.admin.api.reruns.retry_messages import Risk
from perdure.admin.api.reruns.safety.used_keys import read_key_marks
from perdure.core.ids import InvocationId, partition_key_of
from perdure.core.limits import KEY_LIFETIME_MS
from perdure.engine.commands.apply_version import KEY_MARKS
from perdure.engine.tables.invocations import Completed, Spec, continued_at_ms
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.timers import KEY_MARKS_SINCE
from perdure.proto import service_pb2 as pb

OLD_KEY = "old_key"
DROPS_DEADLINE = "drops_deadline"
# A step's name can be built from its input, so these keep a report readable.
STEP_NAMES_MAX = 20
_NAME_CHARACTERS_MAX = 100
# The mask for error messages would turn `charge-17` into `charg#`.
_ID_OR_NUMBER = re.compile(
    r"(?:inv|sign|prom)_1[\w-]+|(?<![a-z])[0-9a-f]{8}[0-9a-f-]*|\d+", re.IGNORECASE
)
_OLD_KEY_REASON = (
    "{} runs again with an idempotency key that its provider may have forgotten, as many do after "
    "a day. If an earlier attempt took effect, it happens twice: check with the provider"
)
_PAUSES_REASON = (
    "{} may have taken effect, and its provider may have forgotten the idempotency key. The "
    "invocation pauses there: check with the provider, then resume it with --accept-old-keys"
)
_REPLACED_REASON = (
    "this call to {} took the key of an earlier failure, and doesn't know which steps that run "
    "completed. They run again, with new idempotency keys: check that this is safe"
)


def find_old_keys(
    context: Context, id: InvocationId, row: Completed, steps: Collection[int]
) -> tuple[Risk, ...]:
    """Warns of the steps at these journal entries whose keys a provider may have forgotten.

    A step whose outcome is in doubt would pause. One that has failed deliberately after it read its
    key is judged by its age, as is any step that couldn't have recorded a read.
    """
    store, now_ms = context.gateway.store(partition_key_of(id)), context.clock.now_ms()
    journal = [entry for _, entry in store.journal.scan(id)] if steps else []
    marks, marked_since_ms = read_key_marks(journal), _find_marked_since_ms(context, store, row)
    risks: list[Risk] = []
    for index in steps:
        step = pb.RunCommandMessage.FromString(journal[index].payload)
        mark = marks.get(step.result_completion_id)
        used_at_ms = _first_used_at_ms(row.spec, index, journal[index].appended_at_ms)
        if mark is not None and mark.key_read_at_ms:
            if 0 < mark.key_expires_at_ms < now_ms:
                risks.append(Risk(OLD_KEY, _PAUSES_REASON.format(_describe(step.name))))
        elif (mark or used_at_ms < marked_since_ms) and now_ms - used_at_ms > KEY_LIFETIME_MS:
            risks.append(Risk(OLD_KEY, _OLD_KEY_REASON.format(_describe(step.name))))
    return merge_risks(risks)


def find_own_risks(spec: Spec) -> Iterator[Risk]:
    """Warns of a deadline, which no rerun inherits, and of an earlier failure with the same key."""
    name = spec.target.handler_name()
    if spec.deadline_ms:
        yield Risk(DROPS_DEADLINE, f"{name} had a deadline, but runs again without one")
    if spec.replaced_lsn:
        yield Risk("replaced_failure", _REPLACED_REASON.format(name))


def merge_risks(risks: Iterable[Risk], named: set[Risk] | None = None) -> tuple[Risk, ...]:
    """Removes duplicates, and gives all steps after the first ``STEP_NAMES_MAX`` one warning.

    ``named`` collects the warnings that name a step. Pass the same set to limit a whole report.
    """
    named = set() if named is None else named
    merged: dict[Risk, None] = {}
    for risk in risks:
        if risk.code == OLD_KEY and len(named) < STEP_NAMES_MAX:
            named.add(risk)
        is_surplus = risk.code == OLD_KEY and risk not in named
        merged[Risk(OLD_KEY, _OLD_KEY_REASON.format("another step")) if is_surplus else risk] = None
    return (*merged,)


def explain_unchecked(*, from_failure: bool) -> str:
    """Returns the warning about the failures that a job's preview had no time for."""
    risk = "old idempotency keys or other risks" if from_failure else "risks that aren't listed"
    command = f"perdure invocations retry{'' if from_failure else ' --start-over'} --dry-run"
    return (
        f"the preview ran out of time, so older failures are unchecked, and may have {risk}. To "
        f"check them all, use `{command}`, or select fewer"
    )


def _find_marked_since_ms(context: Context, store: PartitionStore, row: Completed) -> float:
    """Returns the time from which a run's steps have recorded that they read their keys."""
    pin, target = row.progress.pin, row.spec.target
    route = pin and context.registry.catalogue.pinned(
        pin.deployment_id, target.service, target.handler
    )
    if not (route and route.is_perdure_sdk) or route.hides_key_reads:
        return inf
    return store.sequences.get(KEY_MARKS_SINCE) or (0 if store.apply_version >= KEY_MARKS else inf)


def _first_used_at_ms(spec: Spec, index: int, appended_at_ms: int) -> int:
    """Returns the earliest time at which the step at ``index`` may have used its key."""
    has_continued = spec.run is not None and spec.run.step_origin is not None
    if not has_continued or spec.prefix is None or index >= spec.prefix.journal_length:
        return appended_at_ms
    # Continuing renews the times of the entries, and before apply version 12, of the invocation.
    return max(spec.created_at_ms, spec.execute_at_ms) if continued_at_ms(spec) else 0


def _describe(name: str) -> str:
    masked = _ID_OR_NUMBER.sub("#", " ".join(name.split()))[:_NAME_CHARACTERS_MAX]
    return f"step {masked}" if masked else "an unnamed step"
