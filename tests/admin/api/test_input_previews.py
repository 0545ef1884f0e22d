"""Previews of the inputs of listed invocations."""

import tracemalloc
from pathlib import Path

import pytest
from tests.admin.api.running_node import RunningNode
from tests.engine.engine_harness import FINGERPRINT, SERVICE

from perdure.admin.api.invocations.input_previews import InputPreview, preview_of
from perdure.core.ids import make_invocation_id
from perdure.engine.tables.invocations import Source, SourceKind, Spec
from perdure.engine.tables.journal import Entry
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType
from perdure.storage.lmdb_store import LmdbStore


def encode(content: bytes) -> bytes:
    headers = [pb.Header(key="x-note", value="n" * 300)]
    message = pb.InputCommandMessage(headers=headers, value=pb.Value(content=content))
    return message.SerializeToString()


@pytest.mark.parametrize(
    ("content", "fields"),
    [
        (b"", {"kind": "text", "text": ""}),
        (b'{\n"a": 1}', {"kind": "text", "text": '{\n"a": 1}'}),
        (("€" * 100).encode(), {"kind": "text", "text": "€" * 66, "is_cut": True}),
        (b"\x89PNG", {"kind": "binary"}),
        (b"\x08\x01", {"kind": "binary"}),
        (b"ab\xe2", {"kind": "binary"}),
        (b"\xffPE1secret", {"kind": "encrypted"}),
        (b'["[encoded item: AAAA]"]', {"kind": "encrypted"}),
    ],
)
def test_kinds_of_inputs(content: bytes, fields: dict[str, object]) -> None:
    assert preview_of(memoryview(encode(content))) == InputPreview(size=len(content), **fields)


def test_large_input_is_not_copied(tmp_path: Path) -> None:
    tables, id, size = LmdbStore(tmp_path), make_invocation_id(1, 1), 4_000_000
    store = PartitionStore(tables, FINGERPRINT, 0)
    store.journal.put(id, index_suffix(0), Entry(MessageType.INPUT_COMMAND, encode(b"x" * size), 0))
    in_memory = store.journal.peek_input(id, preview_of)
    flush = store.freeze()
    flush.run()
    store.finish(flush)
    tracemalloc.start()
    on_disk = store.journal.peek_input(id, preview_of)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert on_disk == in_memory == InputPreview(kind="text", size=size, text="x" * 200, is_cut=True)
    assert peak < size // 10
    store.journal.clear(id, Spec(1, SERVICE, Source(SourceKind.INGRESS), None, 0, 0, None, 0, 0))
    assert store.journal.peek_input(id, preview_of) is None
    tables.close()


def test_previews_are_deleted_with_the_journal(server: RunningNode) -> None:
    kept, purged = (server.send("/Probe/echo/send", text) for text in ("kept", "purged"))
    erased = server.send("/Probe/echo/send?delay=1h", "erased", **{"x-perdure-labels": "pre=view"})
    server.wait_status(purged, "completed")

    def texts() -> dict[str, str]:
        path = f"/perdure/input-previews?ids={kept},{purged},{erased}"
        previews = server.admin("GET", path).json()["previews"]
        return {id: preview["text"] for id, preview in previews.items()}

    assert texts() == {kept: '"kept"', purged: '"purged"', erased: '"erased"'}
    assert server.admin("PATCH", f"/invocations/{purged}/purge-journal").status == 200
    assert server.admin("POST", "/perdure/erasure", {"label": "pre=view"}).status == 200
    assert texts() == {kept: '"kept"'}
    assert server.admin("GET", "/perdure/input-previews?ids=nonsense").status == 400
