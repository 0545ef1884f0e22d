"""Keeps the snapshots of successive clusters apart when they use the same destination.

Each cluster gets a numbered namespace, called a *generation*. Only the newest one is writable.

```
cluster.json, p/, sets/             generation 1 (``snapshot_format.py``)
generations/<number>.json           starts generation 2, 3, …; written once and never deleted
g/<fingerprint>-<partitions>/       the objects of that generation, in the same layout
g/<fingerprint>-<partitions>-<n>/   the same cluster after n unsafe closes
```

All access to the object store in this module uses blocking I/O.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress

import msgspec

from perdure.core.errors import ObjectStoreUnavailable, SnapshotForeign
from perdure.core.failpoint import failpoint
from perdure.node.snapshots.formats.snapshot_files import SnapshotOwner, list_sets, read_owner
from perdure.node.snapshots.formats.snapshot_format import (
    Document,
    SnapshotSet,
    SplitSource,
    decode,
    encode,
)
from perdure.storage.encrypted_store import SealedStore
from perdure.storage.object_store import (
    ABSENT,
    Condition,
    ConditionFailed,
    Contended,
    ListedObject,
    ObjectStore,
    StoredObject,
)

GENERATIONS_PREFIX = "generations/"
FOLDERS_PREFIX = "g/"


class Generation(Document, frozen=True, kw_only=True):
    """One cluster's namespace within a snapshot destination.

    Generation 1 has no file under ``generations/``, so only its ``number`` and ``fingerprint``
    fields are set.
    """

    number: int
    # The key prefix of this generation's objects.
    folder: str = ""
    # The fingerprint of the previous generation.
    previous: str = ""
    created_ms: int = 0
    # The fingerprint of the set that the cluster was restored from, and its LSN per partition.
    source: str = ""
    source_lsns: tuple[int, ...] = ()
    # The generation that held that set, if it was split or several have its fingerprint. Else 0.
    source_number: int = 0
    # How often the cluster's logs had been closed unsafely (see ``recovered_generation.py``).
    unsafe_closes: int = 0


def read_generations(destination: ObjectStore) -> list[Generation]:
    """Returns all generations, newest first, including those whose objects have been deleted."""
    # Listings may be stale, so probe the numbers in sequence instead.
    later: list[Generation] = []
    while (generation := _read_generation(destination, len(later) + 2)) is not None:
        later.insert(0, generation)
    if later:
        return [*later, Generation(fingerprint=later[-1].previous, number=1)]
    owner = read_owner(destination)
    return [Generation(fingerprint=owner.fingerprint, number=1)] if owner is not None else []


def folder_of(owner: SnapshotOwner, unsafe_closes: int = 0) -> str:
    """Returns the key prefix for the snapshots of the cluster ``owner``.

    The prefix doesn't apply to a destination's first cluster, which writes to the root.
    """
    suffix = f"-{unsafe_closes}" if unsafe_closes else ""
    return f"{FOLDERS_PREFIX}{owner.fingerprint}-{owner.partition_count}{suffix}/"


def open_folder(destination: ObjectStore, folder: str) -> ObjectStore:
    """Returns a view of the destination that is rooted at a generation's folder."""
    if isinstance(destination, SealedStore):
        # Encryption authenticates object names. Excluding the folder from them makes it a
        # standalone destination, which earlier releases can read.
        return destination.over(_Folder(destination.inner, folder))
    return _Folder(destination, folder)


def list_all_sets(
    destination: ObjectStore, generations: list[Generation]
) -> Iterator[tuple[Generation, SnapshotSet]]:
    """Lazily yields the snapshot sets in the given generations, newest first."""
    for generation in generations:
        store = open_folder(destination, generation.folder)
        for document in list_sets(store, generation.fingerprint):
            yield generation, document


def start_generation(
    destination: ObjectStore,
    owner: SnapshotOwner,
    newest: Generation,
    source: SnapshotSet | None,
    now_ms: int,
) -> Generation:
    """Takes over the destination for the cluster ``owner`` by starting a new generation.

    The previous generation, ``newest``, becomes read-only. ``source`` is the snapshot set that the
    cluster was restored from, if any. This is idempotent, and all nodes of a cluster may call it
    concurrently.

    Raises:
        SnapshotForeign: Another cluster started the generation first.
        ObjectStoreUnavailable: The generation may or may not have been started.
    """
    proposed = Generation(
        fingerprint=owner.fingerprint,
        number=newest.number + 1,
        folder=folder_of(owner),
        previous=newest.fingerprint,
        created_ms=now_ms,
        source=source.fingerprint if source is not None else "",
        source_lsns=tuple(each.snapshot.lsn for each in source.members) if source else (),
        source_number=_find_source_number(destination, source) if source else 0,
    )
    if source is not None and source.split_from is not None:
        proposed = _trace_split(destination, proposed, source.split_from)
    return _propose(destination, proposed)


def _propose(destination: ObjectStore, proposed: Generation) -> Generation:
    # This document isn't encrypted, because it holds no user data and must outlive every key.
    plain = destination.inner if isinstance(destination, SealedStore) else destination
    with suppress(ConditionFailed, Contended):
        plain.put(_key_of(proposed.number), encode(proposed), ABSENT)
    failpoint("generation.started")
    stored = _read_generation(destination, proposed.number)
    if stored is None:
        raise ObjectStoreUnavailable(f"{_key_of(proposed.number)} couldn't be written yet")
    if stored.folder != proposed.folder:
        raise SnapshotForeign(
            f"another cluster has just started generation {stored.number} of this destination: "
            "stop this one, or give it a separate snapshots.destination"
        )
    return stored


class OwnGeneration:
    """An ``ObjectStore`` that confines a cluster to its own generation.

    The generation is looked up on first use. Every method raises ``SnapshotForeign`` if the
    destination belongs only to other clusters. Writes and deletions raise the same error once a
    later generation has started.
    """

    def __init__(self, destination: ObjectStore, owner: SnapshotOwner) -> None:
        self.destination = destination
        self._owner = owner
        # None until the generation has been looked up.
        self.known: Generation | None = None
        # Every generation that has been read, by number, in case the store loses its document.
        self._seen: dict[int, Generation] = {}
        # Receives the generation's store before every write, and raises an error to prevent it.
        self.guard: Callable[[ObjectStore], None] | None = None
        # Like ``guard``, for a directory whose volume may be missing.
        self.check_volume: Callable[[ObjectStore], None] | None = None

    def find(self) -> Generation:
        """Returns the cluster's generation, or generation 1 if the destination is empty.

        Raises:
            SnapshotForeign: The destination belongs only to other clusters.
        """
        if self.known is not None:
            return self.known
        generations, owner = read_generations(self.destination), self._owner
        if not generations:
            return Generation(fingerprint=owner.fingerprint, number=1)
        self._seen = {each.number: each for each in generations}
        self.known = find_own(generations, owner)
        if self.known is None:
            raise SnapshotForeign(
                f"the destination belongs to the cluster with fingerprint "
                f"{generations[0].fingerprint}, but this cluster has {owner.fingerprint}: use a "
                "separate destination for each cluster. A restored cluster takes over its "
                "destination when it first starts without read-only"
            )
        return self.known

    def fork(self, unsafe_closes: int, shared_lsns: tuple[int, ...], now_ms: int) -> Generation:
        """Returns the cluster's generation for after a loss of records, starting it if necessary.

        The old and the new history agree up to ``shared_lsns``. This store isn't affected.

        Raises:
            SnapshotForeign: Another cluster has taken over the destination.
        """
        owner = self._owner
        current = OwnGeneration(self.destination, owner)
        newest = current.find()
        self._seen = self._seen | current._seen
        if newest.unsafe_closes >= unsafe_closes:
            return newest
        proposed = Generation(
            fingerprint=owner.fingerprint,
            number=newest.number + 1,
            folder=folder_of(owner, unsafe_closes),
            previous=owner.fingerprint,
            created_ms=now_ms,
            source=owner.fingerprint,
            source_lsns=shared_lsns,
            unsafe_closes=unsafe_closes,
        )
        return _propose(self.destination, proposed)

    def rewrite_lineage(self) -> None:
        """Writes any missing documents of this generation and its predecessors again.

        Raises:
            SnapshotForeign: Another cluster has begun to use the destination.
        """
        own = self.find()
        lineage = [*(each for n, each in sorted(self._seen.items()) if n < own.number), own]
        if any(each not in lineage for each in read_generations(self.destination)):
            self.check_newest()
            raise SnapshotForeign(
                "the destination was emptied, and another node has claimed it since: restart this "
                "node if both belong to one cluster, or give it a new snapshots.destination"
            )
        for generation in lineage:
            if generation.number > 1:
                _propose(self.destination, generation)

    def open(self) -> ObjectStore:
        """Returns a store that is rooted at this generation's folder.

        Unlike this object, the returned store allows writes after a later generation has started.
        """
        return open_folder(self.destination, self.find().folder)

    def get(self, key: str) -> StoredObject | None:
        return self.open().get(key)

    def put(self, key: str, content: bytes, condition: Condition | None = None) -> str:
        self.check_newest()
        return self.open().put(key, content, condition)

    def delete(self, key: str) -> None:
        self.check_newest()
        self.open().delete(key)

    def list(self, prefix: str, after: str = "") -> Iterator[ListedObject]:
        return self.open().list(prefix, after)

    def check_newest(self) -> None:
        """Raises ``SnapshotForeign`` if another cluster or copy has taken over the destination."""
        successor = _read_generation(self.destination, self.find().number + 1)
        if successor is not None:
            raise SnapshotForeign(
                f"a restored cluster has taken over this destination as generation "
                f"{successor.number}, so this cluster takes no more snapshots. If both are "
                "running, they repeat each other's work: stop one of them. To keep this one, "
                "give it a new snapshots.destination"
            )
        for check in (self.check_volume, self.guard):
            if check is not None:
                check(self.open())

    def find_replacement(self) -> Generation | None:
        """Returns the first generation that a restore has started after this one, if any."""
        generations = read_generations(self.destination)
        own = find_own(generations, self._owner)
        later = (each for each in reversed(generations) if own and each.number > own.number)
        return next((each for each in later if each.fingerprint != self._owner.fingerprint), None)


def find_own(generations: list[Generation], owner: SnapshotOwner) -> Generation | None:
    """Returns the newest generation that belongs to a cluster, if any."""
    own = (each for each in generations if each.fingerprint == owner.fingerprint)
    return next((g for g in own if g.folder in (folder_of(owner, g.unsafe_closes), "")), None)


class _Folder:
    """A view of an ``ObjectStore`` in which all keys are relative to ``prefix``."""

    def __init__(self, store: ObjectStore, prefix: str) -> None:
        self._store = store
        self._prefix = prefix

    def get(self, key: str) -> StoredObject | None:
        return self._store.get(self._prefix + key)

    def put(self, key: str, content: bytes, condition: Condition | None = None) -> str:
        return self._store.put(self._prefix + key, content, condition)

    def delete(self, key: str) -> None:
        self._store.delete(self._prefix + key)

    def list(self, prefix: str, after: str = "") -> Iterator[ListedObject]:
        for item in self._store.list(self._prefix + prefix, after and self._prefix + after):
            key = item.key.removeprefix(self._prefix)
            # The first generation shares its prefix with the later ones.
            if not key.startswith((GENERATIONS_PREFIX, FOLDERS_PREFIX)):
                yield msgspec.structs.replace(item, key=key)


def _find_source_number(destination: ObjectStore, source: SnapshotSet) -> int:
    related = [g for g in read_generations(destination) if g.fingerprint == source.fingerprint]
    sets = list_all_sets(destination, related) if len(related) > 1 else ()
    return next((generation.number for generation, each in sets if each.name == source.name), 0)


def _trace_split(destination: ObjectStore, proposed: Generation, split: SplitSource) -> Generation:
    """Makes a generation descend from the set that was split, if that came from here."""
    related = [g for g in read_generations(destination) if g.fingerprint == split.fingerprint]
    if len(related) > 1:
        related = [g for g, each in list_all_sets(destination, related) if each.name == split.name]
    if not related:
        return proposed
    return msgspec.structs.replace(
        proposed, source=split.fingerprint, source_lsns=split.lsns, source_number=related[0].number
    )


def _key_of(number: int) -> str:
    return f"{GENERATIONS_PREFIX}{number:06d}.json"


def _read_generation(destination: ObjectStore, number: int) -> Generation | None:
    stored = destination.get(key := _key_of(number))
    return decode(stored.content, Generation, key) if stored is not None else None
