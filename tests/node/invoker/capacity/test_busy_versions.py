"""New calls while all processes of a program's newest version are busy."""

from collections.abc import Iterator
from contextlib import closing

import pytest
from msgspec.structs import replace
from tests.compatibility.golden.playbook import Playbook
from tests.node.invoker.transcripts import started


@pytest.fixture
def book() -> Iterator[Playbook]:
    """Two versions with a process each, which takes one busy attempt."""
    with closing(Playbook(busy_max=1)) as playbook:
        for version in ("v1", "v2"):
            playbook.run(f"deploy {version} S/h O/add:exclusive program=shop", [])
            playbook.run(f"processes {version} 1", [])
        yield playbook


def test_calls_that_find_no_room_go_to_the_version_before(book: Playbook) -> None:
    assert started(book.run("invoke a S/h", [])) == ["a/1 v2"]
    assert started(book.run("invoke b S/h", [])) == ["b/1 v1"]
    assert started(book.run("invoke c S/h", [])) == [], "both are busy"
    book.run("send b", ["Output value { }", "End"])
    assert started(book.run("invoke d S/h", [])) == ["d/1 v1"]
    assert started(book.run("send a", ["Output value { }", "End"])) == ["c/1 v2"]


def test_objects_stay_with_the_newest_version(book: Playbook) -> None:
    """The version before may not know the state that this one has written."""
    assert started(book.run("invoke a S/h", [])) == ["a/1 v2"]
    assert started(book.run("invoke b O/add key=1", [])) == []
    assert started(book.run("send a", ["Output value { }", "End"])) == ["b/1 v2"]


def test_a_changed_input_stays_with_the_newest_version(book: Playbook) -> None:
    harness = book.harness
    newest = harness.registry.deployments["v2"]
    service = newest.services["S"]
    handler = service.handlers["h"]
    changed = replace(handler, input=replace(handler.input, json_schema=b'{"type":"string"}'))
    service = replace(service, handlers={"h": changed})
    harness.register(replace(newest, services={**newest.services, "S": service}), [service])
    assert started(book.run("invoke a S/h", [])) == ["a/1 v2"]
    assert started(book.run("invoke b S/h", [])) == []
