"""A rewrite leaves no trace of deleted rows, which a plain compaction does."""

from pathlib import Path

import pytest

from perdure.storage.lmdb_store import LmdbStore


@pytest.mark.parametrize("is_rewrite", [False, True])
def test_deleted_keys_survive_only_a_plain_compaction(tmp_path: Path, is_rewrite: bool) -> None:
    store = LmdbStore(tmp_path)
    keys = [b"%05d-%s" % (n, b"erased" if n % 3 == 0 else b"kept") for n in range(3000)]
    store.commit([], [], [(key, bytes(100)) for key in keys])
    store.commit([], keys[::3], [])
    compaction = store.begin_compaction()
    (compaction.rewrite if is_rewrite else compaction.copy)()
    store.commit([], [], [(b"later", b"1")])
    compaction.switch()
    store.refresh()
    assert compaction.clean_up()
    found = [key for key, _ in store.scan(b"0", b"z")]
    store.close()
    assert found == [key for key in keys if key.endswith(b"kept")] + [b"later"]
    assert (b"erased" in (tmp_path / "data.mdb").read_bytes()) is not is_rewrite
