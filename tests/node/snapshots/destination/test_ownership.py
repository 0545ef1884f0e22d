"""Which copy of a data directory may write to the destination."""

import random
import shutil
from itertools import count
from unittest.mock import patch

import pytest
from msgspec.structs import replace
from tests.node.snapshots.sample_destination import FINGERPRINT, Destination, publish, save, upload
from tests.simulation.harness.environment.ports import SimEntropy

from perdure.core.errors import (
    ObjectStoreRefused,
    ObjectStoreUnavailable,
    SnapshotForeign,
    SnapshotsUnavailable,
)
from perdure.node.snapshots.destination import run_history
from perdure.node.snapshots.destination.ownership import Ownership
from perdure.node.snapshots.destination.run_history import Run, read_history
from perdure.node.snapshots.formats.chain_claim import CLAIM_KEY
from perdure.node.snapshots.formats.increment_format import (
    AppliedRecord,
    Increment,
    chain_name,
    encode_increment,
    increment_key,
)
from perdure.node.snapshots.formats.snapshot_format import ChainPosition
from perdure.storage.disk import DiskFullError, OsDisk
from perdure.storage.encrypted_store import SealedStore
from perdure.storage.object_store import DirectoryStore

_IDS = count(1)


class Machine:
    """The data directory of a node with one busy partition and one idle partition."""

    def __init__(self, folder, store):
        folder.mkdir(exist_ok=True)
        self.disk, self.store = OsDisk(folder), store
        self.epoch = self.lsn = self.changes = 0

    def start(self, *, is_0_8=False, has_chains=True, url="url"):
        self.epoch += 1
        run = Run(self.epoch, next(_IDS), (self.lsn, 0), self.changes)
        self._chain, self._numbers = chain_name(run.epoch, 0, run.id), count()
        if not is_0_8:
            history = read_history(self.disk).with_run(run)
            self._guard = Ownership(self.disk, history, url, FINGERPRINT, has_chains=has_chains)
        return self

    def check(self):
        self._guard.check(self.store)

    def claim(self):
        self.check()
        assert self._chain.encode() in self.store.get(CLAIM_KEY).content

    def back_up(self, records=1):
        self.lsn += records
        increment = Increment(
            fingerprint=FINGERPRINT,
            position=ChainPosition(self._chain, next(self._numbers)),
            closed_ms=0,
            records=(AppliedRecord(0, self.lsn, self.epoch, 0, None, b""),) * records,
            register_changes=self.changes,
        )
        self.store.put(key := increment_key(increment.position), encode_increment(increment))
        return key

    def take_snapshot(self):
        self.lsn += 1
        return replace(upload(self.store, self.lsn), epoch=self.epoch)

    def begin_chain(self):
        save(self.store, self.take_snapshot(), log=ChainPosition(self._chain, 0))

    def copy(self):
        copy = Machine(shutil.copytree(self.disk.root, self.disk.root.parent / "copy"), self.store)
        copy.epoch, copy.lsn, copy.changes = self.epoch, self.lsn, self.changes
        return copy

    def assert_refused(self, cause):
        before = self.store.get(CLAIM_KEY)
        with pytest.raises(SnapshotForeign, match=f"{cause}.*new snapshots.destination"):
            self._guard.check(self.store)
        assert self.store.get(CLAIM_KEY) == before


@pytest.fixture
def node(tmp_path):
    node = Machine(tmp_path / "node", DirectoryStore(tmp_path / "bucket"))
    node.start().claim()
    node.back_up()
    return node


@pytest.mark.parametrize("is_0_8", [False, True])
@pytest.mark.parametrize("has_chains", [False, True])
def test_older_copy_is_refused_even_after_it_overtakes_the_backup(node, is_0_8, has_chains):
    if is_0_8:
        node.start(is_0_8=True)
    copy = node.copy()
    node.back_up()
    node.back_up(records=0)
    copy.start().lsn += 100
    copy.start(has_chains=has_chains).assert_refused("older copy")
    node.start().claim()


def test_copy_that_lacks_only_a_register_change_is_refused(node):
    copy = node.copy()
    node.changes += 1
    node.back_up(records=0)
    copy.start().assert_refused("older copy")
    node.start().claim()


def test_stale_listing_does_not_hide_newer_work(node):
    copy = node.copy()
    node.back_up()
    with patch.object(DirectoryStore, "list", return_value=()):
        copy.start().assert_refused("older copy")


def test_copy_from_before_a_rollback_is_refused(node):
    copy = node.copy()
    node.start(is_0_8=True).back_up()
    copy.start().assert_refused("another copy")


def test_only_one_of_two_equal_copies_writes(node):
    copy = node.copy().start()
    copy.claim()
    node.assert_refused("another copy")
    copy.start().claim()


def test_copy_that_loses_the_race_for_the_claim_is_refused(node, tmp_path):
    def put_second(*arguments):
        node.start().claim()
        node.store.put(*arguments)

    copy = node.copy().start()
    copy.store = DirectoryStore(tmp_path / "bucket")
    with patch.object(copy.store, "put", put_second), pytest.raises(ObjectStoreUnavailable):
        copy.claim()
    copy.assert_refused("another copy")


def test_refusal_lasts_until_the_destination_is_empty(node):
    copy = node.copy()
    key = node.back_up()
    copy.start().assert_refused("older copy")
    node.store.delete(key)
    copy.start().assert_refused("older copy")
    for each in list(node.store.list("")):
        node.store.delete(each.key)
    copy.claim()
    copy.start().claim()


def test_crash_loop_does_not_cost_the_destination(node, monkeypatch):
    monkeypatch.setattr(run_history, "RUNS_MAX", 2)
    for _ in range(3):
        node.start()
    node.claim()


def test_nothing_is_claimed_until_the_run_is_on_disk(node):
    with patch.object(node.disk, "replace", side_effect=DiskFullError()):
        node.start()
        with pytest.raises(SnapshotsUnavailable):
            node.claim()
    node.claim()
    node.start().claim()


@pytest.mark.parametrize("damaged", ["runs", "claim", "increment"])
def test_damage_does_not_cost_the_destination(node, damaged):
    if damaged == "runs":
        node.disk.replace("RUNS", b"\xff")
    else:
        node.store.put(CLAIM_KEY if damaged == "claim" else node.back_up(), b"\xff")
    node.start().claim()


def test_retired_key_does_not_cost_the_destination(node):
    plain, entropy = node.store, SimEntropy(random.Random(0))
    for key in (b"1", b"2"):
        node.store = SealedStore(plain, [key * 32], entropy)
        node.start().claim()
        node.back_up()


def test_copy_that_lacks_a_published_snapshot_is_refused(node):
    copy = node.copy()
    publish(node.store, node.take_snapshot())
    copy.start().assert_refused("older copy")
    node.start().claim()


def test_copy_that_lacks_the_newest_set_is_refused_even_after_it_overtakes_it(node):
    save(node.store, node.take_snapshot())
    copy = node.copy()
    save(node.store, node.take_snapshot())
    copy.start().lsn += 100
    copy.start().assert_refused("older copy")
    node.start().claim()


def test_set_without_snapshots_does_not_cost_the_destination(node):
    save(node.store, node.take_snapshot(), members=())
    node.start().claim()


def test_lost_claim_is_renewed_despite_the_runs_own_backups(node):
    publish(node.store, node.take_snapshot())
    node.store.delete(CLAIM_KEY)
    node.claim()


def test_return_of_the_original_claim_counts_as_another_loss(node):
    node.claim()
    original = node.store.get(CLAIM_KEY).content
    node.store.delete(CLAIM_KEY)
    node.claim()
    node.store.put(CLAIM_KEY, original)
    node.claim()
    node.claim()
    assert node._guard.lost_claims == 2


def test_claim_with_an_invalid_chain_is_replaced(node):
    node.store.put(CLAIM_KEY, b'{"fingerprint": "f", "chain": "?"}')
    node.start().claim()


def test_lost_claim_does_not_admit_another_copy(node):
    copy = node.copy()
    node.start().back_up(records=0)
    node.store.delete(CLAIM_KEY)
    copy.start().assert_refused("another copy")


def test_claim_from_an_unrecorded_run_belongs_to_another_copy(node):
    node.copy().start().claim()
    node.start(is_0_8=True).start().assert_refused("another copy")


def test_first_claim_does_not_overwrite_a_rival(tmp_path):
    def put_second(*arguments):
        rival.claim()
        rival.store.put(*arguments)

    node, rival = (Machine(tmp_path / n, DirectoryStore(tmp_path / "bucket")).start() for n in "ab")
    with patch.object(node.store, "put", put_second), pytest.raises(ObjectStoreUnavailable):
        node.claim()
    node.assert_refused("another copy")


def test_failed_claim_is_retried(node):
    node.store.delete(CLAIM_KEY)
    node.start()
    with (
        patch.object(node.store, "put", side_effect=ObjectStoreUnavailable("timed out")),
        pytest.raises(ObjectStoreUnavailable),
    ):
        node.claim()
    node.claim()


def test_node_without_chains_replaces_an_earlier_claim(node):
    copy = node.copy()
    node.start(has_chains=False).claim()
    copy.start().assert_refused("another copy")


def test_node_without_chains_respects_claims_but_makes_no_first_one(node):
    copy = node.copy()
    node.store.delete(CLAIM_KEY)
    node.start(has_chains=False).check()
    assert node.store.get(CLAIM_KEY) is None
    copy.start().claim()
    node.assert_refused("another copy")


@pytest.mark.parametrize("has_chains", [False, True])
def test_unchanged_claim_is_checked_with_one_read(node, has_chains):
    node.start(has_chains=has_chains).check()
    with patch.object(node.store, "get", wraps=node.store.get) as get:
        node.check()
    get.assert_called_once_with(CLAIM_KEY)


@pytest.mark.parametrize("has_own_set", [False, True])
def test_late_increment_counts_until_a_set_supersedes_it(node, has_own_set):
    node.begin_chain()
    copy = node.copy().start()
    copy.claim()
    node.back_up()
    if has_own_set:
        copy.begin_chain()
        copy.start().claim()
    else:
        copy.start().assert_refused("older copy")


def test_gaps_and_damage_in_a_chain_do_not_hide_newer_work(node):
    copy = node.copy()
    keys = [node.back_up() for _ in range(5)]
    node.store.delete(keys[0])
    node.store.delete(keys[3])
    node.store.put(keys[4], b"\xff")
    copy.start().assert_refused("older copy")


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_denied_read_is_not_mistaken_for_a_retired_key(node, is_encrypted):
    def deny_increment(key):
        if key == denied:
            raise ObjectStoreRefused("access denied")
        return get(key)

    if is_encrypted:
        node.store = SealedStore(node.store, [bytes(32)], SimEntropy(random.Random(0)))
    denied, get = node.back_up(), node.store.get
    with patch.object(node.store, "get", deny_increment), pytest.raises(ObjectStoreRefused):
        node.start().claim()


def test_refusal_outlasts_the_rivals_claim(node):
    publish(node.store, node.take_snapshot())
    own = node.store.get(CLAIM_KEY).content
    node.copy().start().claim()
    node.assert_refused("another copy")
    node.store.put(CLAIM_KEY, own)
    node.assert_refused("another copy")
    node.store.delete(CLAIM_KEY)
    node.assert_refused("another copy")


def test_refusal_is_stored_per_destination(node):
    node.copy().start().claim()
    node.assert_refused("another copy")
    node.store = Destination()
    node.start(url="other").claim()
    assert list(read_history(node.disk).refusals) == ["url"]


def test_full_disk_does_not_stop_a_run_that_is_already_recorded(node):
    node.start()
    with patch.object(node.disk, "replace", side_effect=DiskFullError()):
        node.claim()
