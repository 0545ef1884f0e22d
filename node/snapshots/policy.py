"""Decides when a snapshot is due, how it is published, and which ones may be deleted. Pure.

Only a ``Publication`` changes ``latest.json``: it reads the file, decides, and writes if the file
is still unchanged. In the end the file names this snapshot, or one that is at least as new (I-25).
After a lost response the file is read again, because the write may have happened or not.
"""

from collections.abc import Iterable

import msgspec

from perdure.core.invariant import invariant
from perdure.core.limits import (
    PUBLISH_RETRY_INITIAL_MS,
    PUBLISH_RETRY_MS_MAX,
    PUBLISH_ROUNDS_MAX,
    SNAPSHOT_ORPHAN_MS,
)
from perdure.core.retry import Backoff
from perdure.node.snapshots.snapshot_format import Latest, Retained, parse_snapshot_key
from perdure.storage.object_store import ListedObject

# --- When -----------------------------------------------------------------------------------------


class SnapshotPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """Limits after which a snapshot is due: time or records since the last one. None: no limit."""

    interval_ms: int | None
    records: int | None


class Progress(msgspec.Struct, frozen=True):
    """Changes of a partition since its last snapshot. ``new_records`` excludes announcements."""

    new_records: int
    since_ms: int


def is_due(policy: SnapshotPolicy, progress: Progress) -> bool:
    """Returns True if a snapshot is due. Without new records it never is."""
    if progress.new_records <= 0:
        return False
    if policy.records is not None and progress.new_records >= policy.records:
        return True
    return policy.interval_ms is not None and progress.since_ms >= policy.interval_ms


# --- Publishing -----------------------------------------------------------------------------------


class Read(msgspec.Struct, frozen=True):
    """Step: read ``latest.json`` after ``delay_ms``, then call ``on_read``."""

    delay_ms: int = 0


class Write(msgspec.Struct, frozen=True):
    """Step: write ``latest.json`` if it still has this ``etag``. None: if it doesn't exist yet.

    Then call ``on_written``, ``on_failed`` if the condition failed, or ``on_unclear`` if the
    response was lost.
    """

    document: Latest
    etag: str | None


class Published(msgspec.Struct, frozen=True):
    """End: the snapshot is named in ``latest.json``.

    ``evicted``: snapshots that it replaced, to be deleted after a while.
    """

    latest: Latest
    evicted: tuple[Retained, ...]


class Superseded(msgspec.Struct, frozen=True):
    """End: a snapshot at least as new was published. This one never will be, and can be deleted."""

    latest: Latest


class Outdated(msgspec.Struct, frozen=True):
    """End: the snapshot's base is no longer the newest, so the packs they share may be deleted.

    The snapshot was not published and never will be.
    """


class GaveUp(msgspec.Struct, frozen=True):
    """End: too many attempts. The snapshot may be published or not, so it must not be deleted."""


PublicationStep = Read | Write | Published | Superseded | Outdated | GaveUp


class Publication(msgspec.Struct, kw_only=True):
    """Publishes one snapshot in ``latest.json``, step by step.

    ``retain``: number of snapshots to keep. ``pinned``: ids of others to keep, because a set names
    them. ``base``: id of the snapshot whose packs this one uses, which must still be the newest.
    """

    fingerprint: str
    partition: int
    snapshot: Retained
    retain: int
    pinned: frozenset[str] = frozenset()
    base: str | None = None
    _rounds: int = 0
    _backoff: Backoff = msgspec.field(
        default_factory=lambda: Backoff(PUBLISH_RETRY_INITIAL_MS, PUBLISH_RETRY_MS_MAX)
    )
    _evicted: dict[str, Retained] = msgspec.field(default_factory=dict[str, Retained])

    def start(self) -> PublicationStep:
        """Returns the first step."""
        return Read()

    def on_read(self, stored: tuple[Latest, str] | None) -> PublicationStep:
        """Continues with the content and tag of ``latest.json``, or None if it doesn't exist."""
        latest, etag = stored if stored is not None else (None, None)
        known = latest.retained if latest is not None else ()
        if latest is not None and any(item.id == self.snapshot.id for item in known):
            # An earlier attempt wrote it, and the response was lost.
            return Published(latest, self._evicted_without(known))
        if latest is not None and latest.newest_lsn >= self.snapshot.lsn:
            return Superseded(latest)
        if self.base is not None and (not known or known[0].id != self.base):
            return Outdated()
        document = self._successor(latest, known)
        kept = {item.id for item in document.retained}
        self._evicted |= {item.id: item for item in known if item.id not in kept}
        return Write(document, etag)

    def on_written(self, document: Latest) -> PublicationStep:
        """Continues after a successful write."""
        return Published(document, self._evicted_without(document.retained))

    def on_failed(self) -> PublicationStep:
        """Retries at once after a conflict with another writer, a limited number of times."""
        return self._next_round(0)

    def on_unclear(self) -> PublicationStep:
        """Reads the file again after a delay, because a response was lost or writers collided."""
        return self._next_round(self._backoff.next_delay_ms())

    def _next_round(self, delay_ms: int) -> PublicationStep:
        self._rounds += 1
        return Read(delay_ms) if self._rounds < PUBLISH_ROUNDS_MAX else GaveUp()

    def _successor(self, latest: Latest | None, known: tuple[Retained, ...]) -> Latest:
        kept = [
            item
            for position, item in enumerate((self.snapshot, *known))
            if position < self.retain or item.id in self.pinned
        ]
        document = Latest(
            fingerprint=self.fingerprint,
            partition=self.partition,
            version=(latest.version if latest is not None else 0) + 1,
            retained=tuple(kept),
        )
        check_successor(latest, document)
        return document

    def _evicted_without(self, named: tuple[Retained, ...]) -> tuple[Retained, ...]:
        kept = {item.id for item in named}
        return tuple(item for id, item in self._evicted.items() if id not in kept)


def check_successor(before: Latest | None, after: Latest) -> None:
    """Checks that ``latest.json`` may change from ``before`` to ``after`` (I-25)."""
    lsns = [item.lsn for item in after.retained]
    invariant(
        bool(lsns) and lsns == sorted(lsns, reverse=True),
        "latest.json names at least one snapshot, the newest first",
        lsns=lsns,
    )
    if before is None:
        invariant(after.version == 1, "the first version is 1", version=after.version)
        return
    invariant(
        (after.fingerprint, after.partition) == (before.fingerprint, before.partition),
        "latest.json stays with its cluster and partition",
        partition=after.partition,
    )
    invariant(
        after.version == before.version + 1 and after.newest_lsn > before.newest_lsn,
        "latest.json only goes forward",
        before=(before.version, before.newest_lsn),
        after=(after.version, after.newest_lsn),
    )
    invariant(
        after.archived_lsn >= before.archived_lsn,
        "the archived LSN only grows",
        before=before.archived_lsn,
        after=after.archived_lsn,
    )


# --- Deleting -------------------------------------------------------------------------------------


def find_orphans(
    listed: Iterable[ListedObject],
    latest: Latest | None,
    now_ms: int,
    pinned: frozenset[str] = frozenset(),
) -> list[tuple[int, str]]:
    """Returns LSN and id of snapshots that can be deleted, because they can no longer be published.

    ``latest`` must be read after the objects were listed. ``pinned``: ids in sets, which are kept.

    A snapshot that isn't newer than the latest published one can't be published any longer: its
    publication would find that it is superseded. The minimum age only protects an upload in
    progress. Newer snapshots are kept until a later one is published.
    """
    if latest is None:
        return []
    named = {item.id for item in latest.retained} | pinned
    touched: dict[tuple[int, str], int] = {}
    for item in listed:
        snapshot = parse_snapshot_key(item.key)
        if snapshot is not None:
            touched[snapshot] = max(touched.get(snapshot, 0), item.modified_ms)
    return sorted(
        (lsn, id)
        for (lsn, id), modified_ms in touched.items()
        if id not in named
        and lsn <= latest.newest_lsn
        and now_ms - modified_ms >= SNAPSHOT_ORPHAN_MS
    )
