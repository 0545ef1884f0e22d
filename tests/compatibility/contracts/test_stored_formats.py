"""Row blocks, backups and outbox rows stay compatible with their first releases.

This applies to writing as well as reading, because an upgrade can be rolled back, and the nodes of
a cluster share a snapshot destination while they run different releases.
"""

import json
from pathlib import Path

import lmdb
import msgspec
import pytest
import zstandard
from tests.compatibility.contracts.stored_formats import (
    NOW_MS,
    ROWS,
    SUCCESSOR,
    extract,
    write_samples,
)

from perdure.node.snapshots.destination.generations import (
    OwnGeneration,
    list_all_sets,
    read_generations,
)
from perdure.node.snapshots.formats.chain_claim import CLAIM_KEY, ChainClaim
from perdure.node.snapshots.formats.increment_format import (
    decode_increment,
    encode_increment,
    parse_increment_key,
)
from perdure.node.snapshots.formats.snapshot_files import read_owner
from perdure.node.snapshots.formats.snapshot_format import encode
from perdure.node.snapshots.pruning.pins import read_pins
from perdure.node.snapshots.restore.restore import verify_set
from perdure.proto.outbox import SendOptions, encode_headers
from perdure.storage.lmdb_files import read_rows
from perdure.storage.object_store import DirectoryStore

_UPGRADE_DATA = Path(__file__).parents[2] / "system/process/data"


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("released")
    extract(Path(__file__).parent / "data/0.7.0.tar.xz", folder)
    return folder


@pytest.fixture(scope="module")
def current(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("current")
    write_samples(folder)
    return folder


@pytest.mark.parametrize("layout", ["packed", "migrating"])
def test_released_blocks_are_readable(released: Path, layout: str) -> None:
    assert list(read_rows(released / layout, b"")) == ROWS


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["packed", "migrating"])
def test_blocks_are_written_in_the_released_format(current: Path, layout: str) -> None:
    """Decodes the file without perdure. The size and compression level of blocks may change."""
    with lmdb.open(str(current / layout), readonly=True, lock=False) as env, env.begin() as txn:
        entries = dict(iter(txn.cursor()))
    assert entries.pop(b"\0layout") == layout.encode()
    assert len(entries) < len(ROWS)
    rows = []
    for key, value in entries.items():
        if value.startswith(b"\xc1bl\x01"):
            keys, values = _unpack(value[4:])
            assert keys[-1] == key
            rows += zip(keys, values, strict=True)
        else:
            rows.append((key, value))
    assert rows == ROWS


def test_released_generations_are_readable(released: Path) -> None:
    destination = DirectoryStore(released / "sets")
    second, first = read_generations(destination)
    ((generation, source),) = list_all_sets(destination, [second, first])

    assert generation == first
    assert (second.number, second.created_ms, second.source) == (2, NOW_MS, source.fingerprint)
    assert second.source_lsns == tuple(member.snapshot.lsn for member in source.members)
    assert read_owner(OwnGeneration(destination, SUCCESSOR)).name == SUCCESSOR.cluster


def test_released_pins_are_readable(released: Path) -> None:
    destination = DirectoryStore(released / "sets")
    pins = {pin.kind: pin for pin in read_pins(destination, read_owner(destination).fingerprint)}

    assert pins["manual"].expires_ms is None
    assert pins["upgrade"].expires_ms > NOW_MS
    for pin in pins.values():
        assert any(pin.oldest_lsns)  # an unreadable pin would be rebuilt with zeros
        verify_set(destination, pin, lambda _: None)


def test_documents_keep_their_released_names_and_fields(released: Path, current: Path) -> None:
    _assert_extends(_documents(current), _documents(released))


@pytest.mark.slow
def test_claim_of_a_chain_keeps_its_released_name_and_fields(tmp_path: Path) -> None:
    extract(_UPGRADE_DATA / "0.9.0.tar.xz", tmp_path, "chain")
    released = (tmp_path / "chain" / CLAIM_KEY).read_bytes()
    claim = msgspec.json.decode(released, type=ChainClaim)
    _assert_extends(
        json.loads(encode(ChainClaim(fingerprint=claim.fingerprint, chain=claim.chain))),
        json.loads(released),
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "part"),
    [
        *((f"0.{minor}.0", "chain") for minor in range(8, 14)),
        *((f"0.{minor}.0", "cluster-chain") for minor in range(10, 14)),
    ],
)
def test_increments_are_read_and_written_in_the_released_format(
    tmp_path: Path, release: str, part: str
) -> None:
    extract(_UPGRADE_DATA / f"{release}.tar.xz", tmp_path, part)
    folder = tmp_path / part
    fingerprint = read_owner(DirectoryStore(folder)).fingerprint
    increments = []
    for path in folder.glob("log/*/*"):
        position = parse_increment_key(path.relative_to(folder).as_posix())
        increment = decode_increment(path.read_bytes(), position, fingerprint)
        _assert_extends(_unpack(encode_increment(increment)), _unpack(path.read_bytes()))
        increments.append(increment)
    assert any(each.registers for each in increments)
    assert any(record.origin for each in increments for record in each.records)


def test_outbox_options_are_read_and_written_in_the_released_format() -> None:
    released = (
        '{"sent_at_ms":1000,"delay_ms":60,"idempotency_key":"k","scope":"acme","limit_key":"mail",'
        '"is_base64":true,"declaration":"d","sender":"inv_1","needs_0_9":1e999}'
    )
    options = msgspec.json.decode(released, type=SendOptions)
    assert encode_headers({}, options) == f'{{"x-perdure-send":{released}}}'


def _unpack(content: bytes):
    return msgspec.msgpack.decode(zstandard.decompress(content))


def _documents(folder: Path) -> dict[Path, object]:
    paths = folder.rglob("*.json")
    return {path.relative_to(folder): json.loads(path.read_bytes()) for path in paths}


def _assert_extends(new, old) -> None:
    """Checks that two JSON values are equal, apart from added fields."""
    if isinstance(old, dict):
        for name, value in old.items():
            _assert_extends(new[name], value)
    elif isinstance(old, list):
        for pair in zip(new, old, strict=True):
            _assert_extends(*pair)
    else:
        assert new == old
