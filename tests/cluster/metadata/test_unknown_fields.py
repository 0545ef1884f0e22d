"""An older release changes registers that a later one has written, and keeps its fields."""

from typing import Any

import msgspec
import pytest

from perdure.cluster.metadata.unknown_fields import encode_change
from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.membership import NodeMeta, WorkerState
from perdure.cluster.protocol.segment_chain import PartitionMeta
from perdure.node.registry.model import Registry, Service, ServiceType


def _written_later(value: Any, change: Any) -> bytes:
    """Returns a value as a later release writes it. ``change`` adds its fields."""
    content = msgspec.msgpack.decode(msgspec.msgpack.encode(value))
    change(content)
    return msgspec.msgpack.encode(content)


def test_fields_of_later_release_stay_in_maps() -> None:
    node = NodeMeta("n1", 1, 2, "ab")

    def add(content: Any) -> None:
        content["cpu_count"] = 8
        content["addresses"]["query"] = "http://n1:9"

    before = _written_later(node, add)
    drained = msgspec.structs.replace(node, worker=WorkerState.DRAINING)
    after = encode_change(before, node, drained)
    assert msgspec.msgpack.decode(after, type=NodeMeta) == drained
    found = msgspec.msgpack.decode(after)
    assert (found["cpu_count"], found["addresses"]["query"]) == (8, "http://n1:9")


def test_fields_of_later_release_stay_in_arrays() -> None:
    before = _written_later(segment_chain.empty(), lambda content: content.extend([7, "x"]))
    changed = msgspec.structs.replace(segment_chain.empty(), trim_lsn=90)
    after = encode_change(before, segment_chain.empty(), changed)
    assert msgspec.msgpack.decode(after, type=PartitionMeta) == changed
    assert msgspec.msgpack.decode(after)[-2:] == [7, "x"]


def test_removed_entries_dont_return() -> None:
    registry = Registry(latest={"a": "dp_1", "b": "dp_1"})
    before = _written_later(registry, lambda content: content.update(later=1))
    changed = Registry(latest={"b": "dp_2"})
    after = encode_change(before, registry, changed)
    assert msgspec.msgpack.decode(after, type=Registry) == changed
    assert msgspec.msgpack.decode(after)["later"] == 1


@pytest.mark.parametrize("before", [None, NodeMeta("n1", 1, 2, "ab")])
def test_without_later_fields_value_is_written_as_it_is(before: NodeMeta | None) -> None:
    stored = None if before is None else msgspec.msgpack.encode(before)
    changed = NodeMeta("n1", 2, 9, "ab")
    assert encode_change(stored, before, changed) == msgspec.msgpack.encode(changed)


def test_defaults_are_restored_although_they_are_omitted() -> None:
    service = Service("s", ServiceType.SERVICE, {}, public=False)
    before = _written_later(service, lambda content: content.update(later=1))
    after = encode_change(before, service, msgspec.structs.replace(service, public=True))
    assert msgspec.msgpack.decode(after).get("public") is None
