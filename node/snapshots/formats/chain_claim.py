"""The document that names the latest writer of a generation's increments.

```
chain.json      a single node's latest run, or a cluster's latest chain; replaced by compare-and-set
```

A single node checks it before every write, and a cluster before every increment.
A restore compares it with the increments, to find out whether later work is missing. It isn't
encrypted, because it must outlive every key. Everything here does blocking I/O.
"""

from contextlib import suppress
from typing import NamedTuple

from perdure.core.errors import ObjectStoreUnavailable, SnapshotDamaged
from perdure.node.snapshots.formats.increment_format import run_of
from perdure.node.snapshots.formats.snapshot_format import Document, decode, encode
from perdure.storage.encrypted_store import unsealed
from perdure.storage.object_store import ABSENT, ConditionFailed, Contended, Match, ObjectStore

CLAIM_KEY = "chain.json"


class ChainClaim(Document, frozen=True, kw_only=True):
    """The contents of ``chain.json``. A run is named like the first chain that it would begin."""

    chain: str
    # How often its writer had lost a claim. This tells apart the claims that one writer has left on
    # a volume and in the empty directory underneath.
    losses: int = 0


class StoredClaim(NamedTuple):
    """``chain`` is None if the claim is missing or damaged, and ``etag`` only if it is missing."""

    chain: str | None
    etag: str | None
    losses: int = 0


def read_claim(store: ObjectStore) -> StoredClaim:
    if (stored := unsealed(store).get(CLAIM_KEY)) is None:
        return StoredClaim(None, None)
    with suppress(SnapshotDamaged, ValueError):
        claim = decode(stored.content, ChainClaim, CLAIM_KEY)
        run_of(claim.chain)
        return StoredClaim(claim.chain, stored.etag, claim.losses)
    return StoredClaim(None, stored.etag)


def replace_claim(store: ObjectStore, current: StoredClaim, claim: ChainClaim) -> None:
    """Writes a claim, or raises ``ObjectStoreUnavailable`` if ``current`` is out of date."""
    condition = ABSENT if current.etag is None else Match(current.etag)
    try:
        unsealed(store).put(CLAIM_KEY, encode(claim), condition)
    except (ConditionFailed, Contended) as error:
        # The rival may be a late write of this node's, so the retry decides afresh.
        raise ObjectStoreUnavailable(f"{CLAIM_KEY} couldn't be written yet") from error
