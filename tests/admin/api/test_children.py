"""Counts of children: shared scans, other nodes, restricted callers and grouped errors."""

import asyncio
from collections.abc import AsyncGenerator

import msgspec
import pytest
from tests.admin.api.remote_partitions import PARTITION_COUNT, node, row
from tests.support.steady_loop import run_steadily

from perdure.access.caller import Caller
from perdure.access.permissions import make_grant
from perdure.admin.api.http import background_scans
from perdure.admin.api.http.background_scans import BackgroundScans, ScanResult
from perdure.admin.api.http.forwarding import ForwardRequest
from perdure.admin.api.invocations.child_counts import ChildTally
from perdure.admin.api.invocations.child_reading import Child, ChildReader
from perdure.admin.api.invocations.children import _visible
from perdure.admin.api.invocations.root_cause import find_leads
from perdure.admin.api.invocations.status_reason import reason_of_result
from perdure.admin.api.invocations.wait_graph import Link
from perdure.core.errors import NotImplementedHere, PartitionUnavailable
from perdure.engine.tables.invocations import Failure


def failed(message: str, target: str = "Shop/order") -> Child:
    reason = reason_of_result(Failure(500, message), "")
    return Child(index=1, kind="call", target=target, status="completed", reason=reason)


def test_requests_share_one_scan_and_do_not_wait_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background_scans, "SCAN_WAIT_S", 0.02)
    scans, starts, gate = BackgroundScans(), [], asyncio.Event()

    async def count() -> AsyncGenerator[int, None]:
        starts.append(True)
        yield 1
        await gate.wait()
        yield 2

    async def main() -> None:
        await scans.read("key", 0, count())
        assert await scans.read("key", 0, count()) == ScanResult(1, True, True)
        gate.set()
        assert await scans.read_once("key", count()) == 2
        assert await scans.read("key", 0, count()) == ScanResult(2, False, False)

    run_steadily(main())
    assert len(starts) == 1


def test_children_of_a_dead_leader_are_unknown_and_it_is_asked_once() -> None:
    asked: list[int] = []

    def answer(request: ForwardRequest) -> dict[str, object]:
        asked.append(request.partition)
        if request.partition == 2:
            raise PartitionUnavailable("partition 2 has no leader")
        return {"invocations": [row(request.partition, 1)]}

    reader, ids = ChildReader(node(answer)), [row(each, 1)["id"] for each in range(PARTITION_COUNT)]
    for _ in range(2):
        links = asyncio.run(reader.read_links(ids))
        assert [bool(links[id].unknown) for id in ids] == [False, False, True, False]
    assert asked.count(2) == 1


def test_search_passes_through_a_leader_that_cannot_list_children() -> None:
    def reason(code: str, *ids: str) -> dict[str, object]:
        awaited = [{"kind": "call", "invocation": id} for id in ids]
        return {"code": code, "short": "", "sentence": "", "since": "", "waits_for": awaited}

    paused = row(2, 1, status="paused", reason=reason("gave_up"))
    middle = row(1, 1, status="suspended", reason=reason("call", paused["id"]))
    top = row(0, 1, status="suspended", reason=reason("call", middle["id"]))

    def answer(request: ForwardRequest) -> dict[str, object]:
        if "children" in request.target:
            raise NotImplementedHere("its release doesn't support this request")
        return {"invocations": [[top, middle, paused][request.partition]]}

    async def search() -> dict[str, str]:
        return [each async for each in find_leads(node(answer), msgspec.convert(top, Link))][-1]

    assert asyncio.run(search()) == {top["id"]: middle["id"], middle["id"]: paused["id"]}


def test_restricted_caller_sees_only_children_of_its_services() -> None:
    viewer = Caller("key/shop", [make_grant("viewer", services=["Shop"])])
    own, attached = failed("no stock"), Child(index=3, kind="attach", id="inv_1")
    assert _visible([own, failed("card 4711", "Pay/charge"), attached], viewer) == [own]


def test_errors_are_grouped_apart_from_numbers_and_ciphertext() -> None:
    tally = ChildTally("")
    for number in range(60):
        tally.add(failed(f"order {number} not found"))
    for ciphertext in ("QUJD", "REVG"):
        tally.add(failed(f"[encoded KeyError: {ciphertext}]"))
    for letter in "abcdefghij":
        tally.add(failed(letter))
    problems = tally.to_counts(False).problems
    assert [each.count for each in problems] == [60, 2, 1, 1, 1, 1, 1, 1, 4]
    assert (len(problems[0].examples), problems[-1].is_mixed) == (50, True)
