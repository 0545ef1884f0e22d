"""Mutations that each remove a rule of continuous backup, and the invariant that must notice."""

from contextlib import AbstractContextManager
from typing import Any, NamedTuple
from unittest.mock import patch

from msgspec.structs import replace

from perdure.node.snapshots.continuous import chain_writer, continuous_backup
from perdure.node.snapshots.continuous.backup_health import BackupHealth
from perdure.node.snapshots.continuous.backup_queue import BackupQueue
from perdure.node.snapshots.continuous.continuous_backup import ContinuousBackup
from perdure.node.snapshots.destination.ownership import Ownership
from perdure.node.snapshots.formats.increment_format import (
    AppliedRecord,
    Increment,
    encode_increment,
)
from perdure.node.snapshots.formats.log_tail import Tail
from perdure.node.snapshots.increment_pruner import IncrementPruner
from perdure.node.snapshots.pruning import erasure_history
from perdure.node.snapshots.restore import log_replay
from perdure.node.snapshots.set_taker import SetTaker


class Mutation(NamedTuple):
    """``first_seed`` saves time: it is one that noticed. If it no longer does, others will.

    Its parity selects the family of seeds.
    """

    invariant: str
    rule: str
    patch: AbstractContextManager[Any]
    first_seed: int = 0


_close, _read = BackupQueue.close_increment, Tail.read
_run, _put, _statistics = ContinuousBackup.run, ContinuousBackup._put, ContinuousBackup.statistics


async def _succeed(*_: object, **__: object) -> bool:
    return True


def _encode_without_registers(increment: Increment) -> bytes:
    return encode_increment(replace(increment, registers=None))


def _record_later(partition: int, lsn: int, epoch: int, now_ms: int, *rest: Any) -> AppliedRecord:
    return AppliedRecord(partition, lsn, epoch, now_ms + 1, *rest)


def _put_with_current_time(backup: ContinuousBackup, increment: Increment) -> None:
    _put(backup, replace(increment, closed_ms=backup._clock.now_ms()))


def _close_even_if_empty(queue: BackupQueue, *arguments: Any, is_final: bool) -> None:
    _close(queue, *arguments, is_final=True)


def _report_only_uploads(backup: ContinuousBackup) -> Any:
    statistics = _statistics(backup)
    return statistics if backup._queue.closed else replace(statistics, lag_ms=0)


async def _run_rarely(backup: ContinuousBackup) -> None:
    backup._interval_s += 4
    await _run(backup)


def _look_back_once(histories: Any, history: Any, erasure: Any) -> int:
    if history is not histories[0] or not erasure.is_reached_by(history.source_lsns):
        return history.number
    return next((h.number for h in histories if h.fingerprint == history.source), history.number)


MUTATIONS = [
    Mutation(
        "one-moment",
        "increments include changed registers",
        patch.object(chain_writer, "encode_increment", _encode_without_registers),
        first_seed=5,
    ),
    Mutation(
        "replay-matches",
        "a record is replayed with its own time",
        patch.object(continuous_backup, "AppliedRecord", _record_later),
        first_seed=3,
    ),
    Mutation(
        "written-once",
        "a retry uploads the same content",
        patch.object(ContinuousBackup, "_put", _put_with_current_time),
        first_seed=35,
    ),
    Mutation(
        "never-waits",
        "a full queue is dropped",
        patch.object(BackupQueue, "is_overflowing", False),
        first_seed=75,
    ),
    Mutation(
        "nothing-skipped",
        "damage fails a restore",
        patch.object(Tail, "read", lambda tail, *_, **__: _read(tail, accepts_loss=True)),
        first_seed=3,
    ),
    Mutation(
        "idle-is-free",
        "empty increments aren't uploaded",
        patch.object(BackupQueue, "close_increment", _close_even_if_empty),
        first_seed=3,
    ),
    Mutation(
        "bounded-loss",
        "an increment is closed in every interval",
        patch.object(ContinuousBackup, "run", _run_rarely),
        first_seed=5,
    ),
    Mutation(
        "clean-stop",
        "a stop uploads the rest",
        patch.object(ContinuousBackup, "finish", _succeed),
        first_seed=33,
    ),
    Mutation(
        "honest-status",
        "the lag includes changes that aren't queued yet",
        patch.object(ContinuousBackup, "statistics", _report_only_uploads),
        first_seed=3,
    ),
    Mutation(
        "erasure",
        "a scrub deletes increments",
        patch.multiple(IncrementPruner, delete_erased=_succeed, prune=_succeed),
        first_seed=29,
    ),
    Mutation(
        "retained: no newer set has",
        "an older disk leaves the backup alone",
        patch.object(Ownership, "_find_conflict", lambda *_: None),
        first_seed=10,
    ),
    Mutation(
        "retained: an older generation",
        "a finished erasure is traced beyond the direct predecessor",
        patch.object(erasure_history, "_find_origin", _look_back_once),
        first_seed=42,
    ),
    Mutation(
        "retained: an older set",
        "a requested set displaces no scheduled one",
        patch.object(SetTaker, "_choose_kind", lambda *_: "scheduled"),
    ),
    Mutation(
        "saved",
        "a set's objects are checked",
        patch.multiple(BackupHealth, check_members=_succeed, check_saved=_succeed),
    ),
    Mutation(
        "exact-restore",
        "a restore stops at the requested time",
        patch.object(Tail, "stop_at", lambda *_: None),
        first_seed=18,
    ),
    Mutation(
        "exact-restore",
        "a restore to a time includes a part of the next increment",
        patch.object(Tail, "_read_part", lambda *_: ()),
        first_seed=1,
    ),
    Mutation(
        "consistent-cut",
        "that part is shortened if clocks have differed",
        patch.object(log_replay, "make_consistent", lambda part, _: part),
        first_seed=1,
    ),
]
