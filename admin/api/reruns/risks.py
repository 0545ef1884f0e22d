"""Warns of what a rerun no longer guarantees: old idempotency keys, deadlines and earlier runs.

None of them is a reason to skip an invocation. Only the operator knows how long a provider
remembers keys, and whether a deadline was just a time limit.
"""

import re
from collections.abc import Iterable, Iterator

from perdure.admin.api.reruns.retry_messages import Risk
from perdure.core.ids import InvocationId
from perdure.engine.tables.invocations import Spec, continued_at_ms
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto import service_pb2 as pb

OLD_KEY = "old_key"
DROPS_DEADLINE = "drops_deadline"
# Many providers forget a key after a day, and a retry follows its preview by some time.
_KEY_AGE_MS_MAX = 23 * 3_600_000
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
_REPLACED_REASON = (
    "this call to {} took the key of an earlier failure, and doesn't know which steps that run "
    "completed. They run again, with new idempotency keys: check that this is safe"
)


def find_old_keys(
    store: PartitionStore, id: InvocationId, spec: Spec, steps: Iterable[int], now_ms: int
) -> tuple[Risk, ...]:
    """Warns of the steps at these journal entries whose keys a provider may have forgotten."""
    names: list[str] = []
    for index in steps:
        entry = store.journal.get(id, index_suffix(index))
        assert entry is not None, "the steps were just read from this journal"
        if now_ms - _first_used_at_ms(spec, index, entry.appended_at_ms) > _KEY_AGE_MS_MAX:
            names.append(pb.RunCommandMessage.FromString(entry.payload).name)
    return merge_risks(Risk(OLD_KEY, _OLD_KEY_REASON.format(_describe(name))) for name in names)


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
