"""The documents and object keys from which trimming, retention and restores decide."""

import sys

import pytest
from msgspec.structs import asdict, replace
from tests.support.snapshot_sets import make_set

from perdure.core.errors import SnapshotDamaged, SnapshotForeign
from perdure.node.snapshots.formats.snapshot_format import (
    ClusterDocument,
    Latest,
    Pin,
    Retained,
    SetMember,
    SnapshotSet,
    check_owner,
    chunk_key,
    decode,
    encode,
    lsn_of,
    manifest_key,
    pack_key,
    pack_name,
    packs_prefix,
    parse_pack_key,
    parse_set_key,
    parse_snapshot_key,
    pin_key,
    pin_of,
    set_key,
    snapshot_prefix,
    snapshots_prefix,
)

DOCUMENT = make_set([SetMember(n, Retained("a", 1, 1, ms, 1, "")) for n, ms in enumerate((20, 30))])


def test_document_of_another_cluster_is_rejected():
    check_owner(DOCUMENT, DOCUMENT.fingerprint, "key")
    with pytest.raises(SnapshotForeign):
        check_owner(DOCUMENT, "ee" * 16, "key")


@pytest.mark.parametrize(
    "content", [b"", b'{"name": "c"}', b'{"fingerprint": "f"}', b'{"fingerprint": "\xff"}']
)
def test_incomplete_or_malformed_document_is_damaged(content):
    with pytest.raises(SnapshotDamaged):
        decode(content, ClusterDocument, "key")


def test_later_format_is_not_mistaken_for_damage():
    newest = replace(DOCUMENT, format=2)
    assert decode(encode(newest), SnapshotSet, "key") == newest
    with pytest.raises(SnapshotForeign):
        decode(b'{"format": 4, "fingerprint": "f"}', SnapshotSet, "key")


@pytest.mark.parametrize(("lsns", "newest", "archived"), [((), 0, 0), ((30, 20, 10), 30, 10)])
def test_log_is_archived_only_up_to_the_oldest_snapshot(lsns, newest, archived):
    retained = tuple(Retained("a", lsn, 1, 1, 1, "") for lsn in lsns)
    latest = Latest(fingerprint="f", partition=0, version=1, retained=retained)
    assert (latest.newest_lsn, latest.archived_lsn) == (newest, archived)


@pytest.mark.parametrize(("cut_ms", "expected"), [(10, 10), (None, 30), (5, DOCUMENT.created_ms)])
def test_set_counts_from_its_cut_or_its_last_snapshot(cut_ms, expected):
    assert replace(DOCUMENT, cut_ms=cut_ms).state_ms == expected


def test_manual_pin_takes_precedence():
    manual = Pin(**asdict(DOCUMENT), kind="manual", expires_ms=None, oldest_lsns=())
    automatic = replace(manual, kind="upgrade")
    assert pin_of([automatic, manual], DOCUMENT.name) == manual
    assert pin_of([automatic], DOCUMENT.name) == automatic
    assert pin_of([manual], "other") is None


def test_sets_sort_by_time_and_after_all_pins():
    older, newer = (make_set([], created_ms).name for created_ms in (9, 10))
    keys = [pin_key(newer, "manual"), set_key(older), set_key(newer)]
    assert keys == sorted(keys)
    assert [parse_set_key(key) for key in keys] == [newer, older, newer]


def test_prefixes_match_no_other_partition_or_snapshot():
    assert not manifest_key(10, 5, "a").startswith(snapshots_prefix(1))
    assert not pack_key(10, "a").startswith(packs_prefix(1))
    assert not manifest_key(1, 5, "ab").startswith(snapshot_prefix(1, 5, "a"))


@pytest.mark.parametrize(
    ("key", "snapshot", "pack"),
    [
        (manifest_key(1, 5, "a"), (5, "a"), None),
        (chunk_key(1, 5, "a", 2), (5, "a"), None),
        (pack_key(1, pack_name(5, "a", 2)), None, (5, "a")),
    ],
)
def test_key_identifies_the_snapshot_that_uploaded_it(key, snapshot, pack):
    assert (parse_snapshot_key(key), parse_pack_key(key), lsn_of(key)) == (snapshot, pack, 5)


@pytest.mark.parametrize(
    "key",
    [
        "p/1/latest.json",
        "p/1/s/5-a.0",
        "p/1/packs/5-a.0/x",
        "q/1/s/5-a/x",
        "q/1/packs/5-a.0",
        "p/1/s/5-/x",
        "p/1/s/x-a/x",
        "p/1/s/²-a/x",
    ],
)
def test_unrelated_object_is_never_old_enough_to_delete(key):
    assert parse_snapshot_key(key) is parse_pack_key(key) is parse_set_key(key) is None
    assert lsn_of(key) == sys.maxsize
