"""Point-in-time restore: finds the last state that was saved by a given time.

That state is the newest set from before the time, plus the changes that had been made by then.
An older state never stands in for one that has been deleted. These functions do blocking I/O.
"""

from itertools import zip_longest

import msgspec
from msgspec.structs import replace

from perdure.core.errors import SnapshotDamaged, SnapshotForeign, SnapshotNotFound
from perdure.core.timestamps import format_time
from perdure.node.snapshots.destination.generations import Generation, open_folder, read_generations
from perdure.node.snapshots.formats.log_tail import Tail, has_increment
from perdure.node.snapshots.formats.snapshot_files import list_sets, read_latest
from perdure.node.snapshots.formats.snapshot_format import Predecessor, SnapshotSet
from perdure.node.snapshots.restore.restore import Backup, find_backup
from perdure.storage.object_store import ObjectStore


class Period(msgspec.Struct, frozen=True):
    """A range of times that can be restored. Both ends are included."""

    first_ms: int
    last_ms: int


def select_backup(destination: ObjectStore, name: str | None, until_ms: int | None) -> Backup:
    """Finds the last state that was saved by ``until_ms``. Without a time, see ``find_backup``.

    The set ``name`` selects the generation. The default is the one that was in use at that time.

    Raises:
        SnapshotNotFound: The state isn't retained.
        SnapshotDamaged, SnapshotForeign: It can't be read.
    """
    named = find_backup(destination, name)
    if until_ms is None:
        return named
    generations = read_generations(destination)
    candidates = [named.generation] if name else generations
    alternative = ""
    for generation in candidates:
        if name is None and generation.created_ms > until_ms:
            continue
        store = open_folder(destination, generation.folder)
        # A stale listing may omit a set that has already been found.
        known = [named.document] if generation == named.generation else []
        sets = _read_sets(store, generation, known)
        if not sets:
            continue
        for document, following in reversed(list(zip_longest(sets, sets[1:]))):
            if document.state_ms <= until_ms:
                backup = Backup(store, generation, document, generation != generations[0])
                if (tail := _open_tail_until(backup, following, until_ms)) is not None:
                    return replace(backup, tail=tail)
                alternative = (
                    f". To restore the earlier state of {format_time(document.state_ms)} instead, "
                    f"name the set {document.name} without a time"
                )
                break
        break
    where = f" in generation {named.generation.number}" if name else ""
    raise SnapshotNotFound(
        f"the state of {format_time(until_ms)} isn't retained{where}: run `perdure snapshots list` "
        f"to see the periods that can be restored{alternative}"
    )


def list_periods(destination: ObjectStore, generation: Generation) -> list[Period]:
    """Returns the periods that a generation has in full, oldest first, without verifying them."""
    store = open_folder(destination, generation.folder)
    sets = _read_sets(store, generation, [])
    periods: list[Period] = []
    for document, following in zip_longest(sets, sets[1:]):
        first_ms = document.state_ms
        if following is None:
            last_ms = _last_state_ms(store, document)
        else:
            last_ms = _retained_until(store, document, following)
            if last_ms > first_ms and not _leads_to(store, document, following):
                last_ms = min(last_ms, _last_state_ms(store, document))
        if periods and first_ms <= periods[-1].last_ms + 1:
            first_ms = periods.pop().first_ms
        periods.append(Period(first_ms, last_ms))
    return periods


def _read_sets(
    store: ObjectStore, generation: Generation, known: list[SnapshotSet]
) -> list[SnapshotSet]:
    sets = {each.name: each for each in (*known, *list_sets(store, generation.fingerprint))}
    return [sets[name] for name in sorted(sets)]


def _open_tail_until(backup: Backup, following: SnapshotSet | None, until_ms: int) -> Tail | None:
    """Returns a set's increments up to a time, or None if that time's state has been deleted."""
    store, document = backup.store, backup.document
    # Retention is checked afterwards, because it may shorten the tail at any moment.
    tail = Tail(store, document)
    if following is not None:
        if until_ms > _retained_until(store, document, following):
            return None
    elif backup.has_successor and until_ms > document.state_ms and _is_retired(store, document):
        return None
    else:
        tail.check_newest()
    tail.stop_at(until_ms, following)
    return tail


def _leads_to(store: ObjectStore, document: SnapshotSet, following: SnapshotSet) -> bool:
    """Returns whether a set's increments reach the next set, so that nothing lies in between."""
    start, end = document.log, following.log
    if start is None or end is None or start.chain != end.chain:
        return False
    return start == end or has_increment(store, replace(end, number=end.number - 1))


def _retained_until(store: ObjectStore, document: SnapshotSet, following: SnapshotSet) -> int:
    """Returns the last time that is restored from ``document``, given the next retained set."""
    start, end, predecessor = document.log, following.log, following.predecessor
    is_same_chain = start is not None and end is not None and start.chain == end.chain
    had_tail = predecessor == Predecessor(document.name, has_tail=True)
    if start is not None and (is_same_chain or had_tail):
        is_retained = start == end or has_increment(store, start)
    else:
        is_retained = not _is_retired(store, document)
    if not is_retained:
        return document.state_ms
    if not is_same_chain and predecessor is not None and predecessor.name > document.name:
        return _last_state_ms(store, document)  # A deleted set may have followed at any time.
    return max(document.state_ms, following.state_ms - 1)


def _last_state_ms(store: ObjectStore, document: SnapshotSet) -> int:
    """Returns the time of a set's last increment, or of the set itself if it has none."""
    tail = Tail(store, document)
    try:
        tail.skip_to_end()
    except (SnapshotDamaged, SnapshotForeign):  # Only the set itself is certain then.
        return document.state_ms
    return max(document.state_ms, tail.recovery_ms)


def _is_retired(store: ObjectStore, document: SnapshotSet) -> bool:
    """Returns whether a set has outlived the states after it, as a pinned set does."""
    if document.log is not None and has_increment(store, document.log):
        return False
    # The node may have saved no increments. If so, the set's snapshots are still published.
    for member in document.members:
        latest = read_latest(store, member.partition, document.fingerprint)
        if latest is None or all(each.id != member.snapshot.id for each in latest.retained):
            return True
    return False
