"""Batches an attempt's effects into log records.

These functions run for every step, usually on one or two effects. They use plain loops because
creating a generator would cost more than processing the items.
"""

from perdure.core.limits import EFFECT_BYTES_PER_RECORD_MAX, EFFECTS_PER_RECORD_MAX
from perdure.engine.commands.effects import Append, CompleteRun, Effect
from perdure.proto.frames import MessageType

# Maximum number and size of the commands that wait to share a log record.
HELD_EFFECTS_MAX = 64
HELD_EFFECTS_BYTES_MAX = 16 * 1024


_STORED = (Append, CompleteRun)
_RUN_COMMAND = int(MessageType.RUN_COMMAND)
_SLEEP_COMMAND = int(MessageType.SLEEP_COMMAND)


def batches(effects: list[Effect], flags: list[bool]) -> list[tuple[list[Effect], list[bool]]]:
    """Splits effects into batches that each fit in one log record.

    ``flags`` marks the effects that need an acknowledgement. Each batch is returned with its own
    flags. Order is preserved, and there is always at least one batch.
    """
    if len(effects) < 2:
        return [(effects, flags)]
    if len(effects) <= EFFECTS_PER_RECORD_MAX:
        total = 0
        for effect in effects:
            if isinstance(effect, _STORED):
                total += len(effect.payload)
        if total <= EFFECT_BYTES_PER_RECORD_MAX:
            return [(effects, flags)]
    cut: list[tuple[list[Effect], list[bool]]] = [([], [])]
    size = 0
    for effect, flag in zip(effects, flags, strict=True):
        weight = len(effect.payload) if isinstance(effect, Append | CompleteRun) else 0
        batch = cut[-1][0]
        is_full = (
            len(batch) >= EFFECTS_PER_RECORD_MAX or size + weight > EFFECT_BYTES_PER_RECORD_MAX
        )
        if batch and is_full:
            cut.append(([], []))
            size = 0
        cut[-1][0].append(effect)
        cut[-1][1].append(flag)
        size += weight
    return cut


def can_wait(effects: list[Effect], flags: list[bool], held_count: int, size: int) -> bool:
    """Returns whether effects may be delayed to share a log record with later effects.

    Only the journal entries for steps (Run commands) may wait. The entries must be few and small,
    and need no acknowledgement. ``held_count`` is the number of effects already waiting. ``size``
    is the combined size of the waiting and new effects.
    """
    if held_count + len(effects) > HELD_EFFECTS_MAX or size > HELD_EFFECTS_BYTES_MAX:
        return False
    for effect in effects:
        if not isinstance(effect, Append) or effect.type_code != _RUN_COMMAND:
            return False
    return True not in flags


def is_lone_sleep(effects: list[Effect], flags: list[bool]) -> bool:
    """Returns whether the only effect is a Sleep command that needs no acknowledgement."""
    first = effects[0]
    return flags == [False] and isinstance(first, Append) and first.type_code == _SLEEP_COMMAND


def count_commands(effects: list[Effect]) -> tuple[int, bool]:
    """Returns the number of journal entries in ``effects``, and whether any entry is a call."""
    count, has_call = 0, False
    for effect in effects:
        if isinstance(effect, Append):
            count += 1
            if effect.call is not None:
                has_call = True
    return count, has_call
