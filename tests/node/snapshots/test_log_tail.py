"""Finding the increments after a set, despite stale listings, damage and retention."""

from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.support.snapshot_tails import CHAIN, LATER_CHAIN, Chain

from perdure.core.errors import ObjectStoreUnavailable, SnapshotDamaged
from perdure.node.snapshots.log_tail import Tail
from perdure.node.snapshots.snapshot_files import put_set
from perdure.node.snapshots.snapshot_format import ChainPosition, set_key
from perdure.storage.object_store import DirectoryStore


class LaggingStore(DirectoryStore):
    """Omits the keys in ``unlisted`` from its listings, and records what is read."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.unlisted, self.unreachable, self.reads = set(), set(), set()

    def list(self, prefix, after=""):
        return (item for item in super().list(prefix, after) if item.key not in self.unlisted)

    def get(self, key):
        if key in self.unreachable:
            raise ObjectStoreUnavailable("timed out")
        self.reads.add(key)
        return super().get(key)


@pytest.fixture
def chain(tmp_path: Path) -> Chain:
    return Chain(LaggingStore(tmp_path))


@pytest.mark.parametrize("downloads_max", [1, 3])
def test_stale_listing_hides_no_increment(chain: Chain, downloads_max: int) -> None:
    keys = [chain.append() for _ in range(5)]
    chain.store.unlisted = {keys[1], *keys[3:]}
    increments = Tail(chain.store, chain.document, downloads_max).read()
    assert [each.position.number for each in increments] == [1, 2, 3, 4, 5]


def test_downloads_stay_close_to_the_reader(chain: Chain) -> None:
    keys = [chain.append() for _ in range(5)]
    next(Tail(chain.store, chain.document, 2).read())
    assert chain.store.reads.isdisjoint(keys[2:])


def test_outage_is_never_accepted_as_damage(chain: Chain) -> None:
    chain.store.unreachable = {chain.append()}
    with pytest.raises(ObjectStoreUnavailable):
        list(Tail(chain.store, chain.document).read(accepts_loss=True))


def test_retention_is_never_accepted_as_damage(chain: Chain) -> None:
    key = chain.append()
    tail = Tail(chain.store, chain.document)
    chain.store.delete(set_key(chain.document.name))
    chain.store.delete(key)
    with pytest.raises(SnapshotDamaged, match="was replaced"):
        list(tail.read(accepts_loss=True))


def test_set_that_outlives_its_increments_is_overtaken(chain: Chain) -> None:
    key = chain.append()
    put_set(chain.store, replace(chain.document, created_ms=1000, log=ChainPosition(CHAIN, 2)))
    Tail(chain.store, chain.document).check_newest()
    chain.store.delete(key)
    with pytest.raises(SnapshotDamaged, match="was replaced"):
        Tail(chain.store, chain.document).check_newest()


def test_first_chain_after_an_upgrade_counts_as_later(chain: Chain) -> None:
    chain.append(position=ChainPosition(LATER_CHAIN, 0))
    tail = Tail(chain.store, replace(chain.document, log=None))
    assert tail.has_later_chain and not tail.numbers


@pytest.mark.parametrize("registers", [None, (b"services", {})])
def test_increment_without_records_changes_only_registers(chain: Chain, registers) -> None:
    chain.append(records=(), registers=registers, is_final=True)
    assert Tail(chain.store, chain.document).has_changes() == (registers is not None)
