"""Invocations whose handler or service no longer exists in the connected code."""

from collections.abc import Iterator
from contextlib import closing

import pytest
from msgspec.structs import replace
from tests.compatibility.golden.playbook import Playbook
from tests.node.invoker.transcripts import started

from perdure.admin.problems.handler_problems import find_incompatibilities
from perdure.node.registry.versions import VERSION


@pytest.fixture
def book() -> Iterator[Playbook]:
    """An invocation that has started on v1, whose worker has stopped."""
    with closing(Playbook()) as playbook:
        playbook.run("deploy v1 S/old program=shop", [])
        playbook.run("processes v1 1", [])
        playbook.run("invoke a S/old", [])
        playbook.run("send a", ['Run result_completion_id: 1 name: "charge"'])
        playbook.run("processes v1 0", [])
        playbook.run("fail a lost", [])
        playbook.run("wait 5000", [])
        yield playbook


def connect(book: Playbook, version: str, handler: str) -> list[str]:
    book.run(f"deploy {version} {handler} program=shop", [])
    return book.run(f"processes {version} 1", [])


@pytest.mark.parametrize("renamed", ["S/new", "T/old"])
def test_missing_handler_is_reported_until_it_returns(book: Playbook, renamed: str) -> None:
    sessions = book.harness.invoker.sessions
    assert not find_incompatibilities(sessions()), "no worker is connected"
    assert not started(connect(book, "v2", renamed))
    (misfit,) = find_incompatibilities(sessions())
    assert (misfit.handler, misfit.count) == ("S/old", 1) and "renamed" in misfit.message
    assert book.harness.invoker.lacks_worker("S/old")
    assert started(connect(book, "v3", "S/old")) == ["a/2 v3"]
    assert not find_incompatibilities(sessions())


def test_older_version_with_the_handler_continues(book: Playbook) -> None:
    book.run("deploy v2 S/old program=shop", [])
    connect(book, "v3", "S/new")
    assert started(book.run("processes v2 1", [])) == ["a/2 v2"]


@pytest.mark.parametrize(("own", "other"), [("v2", "v3"), ("v3", "v2")])
def test_handler_that_only_another_node_has_runs_there(
    book: Playbook, own: str, other: str
) -> None:
    for version in ("v2", "v3"):
        book.run(f"deploy {version} S/only_{version} program=shop", [])
    book.run(f"processes {own} 1", [])
    book.harness.set_workers(other, 1, is_reserve=True)
    assert started(book.run(f"invoke b S/only_{other}", [])) == [f"b/1 {other}"]
    book.harness.set_workers(other, 0)
    assert book.harness.catalogue.latest("S", f"only_{other}") is None


def test_remote_worker_with_old_code_does_not_keep_a_deleted_handler_callable(
    book: Playbook,
) -> None:
    book.run("processes v1 1", [])
    connect(book, "v2", "S/new")
    assert book.harness.catalogue.latest("S", "old") is None


def test_workers_for_other_services_do_not_mean_a_rename(book: Playbook) -> None:
    book.run("deploy only Gpu/render program=shop", [])
    for id, version in (("v1", "1a2b"), ("only", "1a2b+Gpu")):
        found = book.harness.registry.deployments[id]
        book.harness.register(replace(found, metadata={**found.metadata, VERSION: version}), [])
    book.run("processes only 1", [])
    assert not find_incompatibilities(book.harness.invoker.sessions())
