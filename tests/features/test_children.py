"""The admin API reports an invocation's children, and follows them to the root cause."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from tests.embed.admin_requests import admin

from perdure import Gather, Service, TerminalError, Unique, signal, step, sync
from perdure.testing import Durable

pytestmark = pytest.mark.slow

family = Service("Family", elsewhere=True)
LOST = 2  # far from the end of the journal, where a reason looks for names


@family.handler
async def child(number: int) -> None:
    if number < 0:
        raise TerminalError(f"row {-number} has no total")
    await signal("go", bool)


@family.handler(unique=Unique())
async def only(number: int) -> None:
    await child(number)


@family.handler(gather=Gather(quiet="1ms"))
async def debounced(number: int) -> None:
    await child(number)


@family.handler(gather=Gather(count=2, within="1h"))
async def batched(numbers: list[int]) -> None:
    await child(numbers[0])


@step
async def load() -> None:
    """Returns immediately."""


async def branch(number: int) -> None:
    await child(number)


async def _task_group() -> None:
    async with asyncio.TaskGroup() as group:
        for number in range(5):
            group.create_task(branch(number))


async def _semaphore() -> None:
    semaphore = asyncio.Semaphore(5)

    async def limited(number: int) -> None:
        async with semaphore:
            await child(number)

    await asyncio.gather(*map(limited, range(8)))


async def _in_turn() -> None:
    for call in [child(number) for number in range(5)]:
        await call


async def _wrapped() -> None:
    results = await asyncio.gather(child(-1), child(-2), return_exceptions=True)
    raise TerminalError(f"{len(results)} imports went wrong")


async def _recovered() -> None:
    await asyncio.gather(child(-1), return_exceptions=True)
    await load()
    raise TerminalError("something else went wrong")


async def _mixed() -> None:
    child.send(-1)
    await asyncio.gather(*(child(n) for n in (1, -2, -3)), only(4), return_exceptions=True)


def five(start: Callable[[int], Any] = child) -> list[Any]:
    return [asyncio.ensure_future(start(number)) for number in range(5)]


SHAPES: dict[str, Callable[[], Any]] = {
    "calls": lambda: asyncio.gather(*five()),
    "tasks": lambda: asyncio.gather(*five(branch)),
    "exceptions": lambda: asyncio.gather(*five(branch), return_exceptions=True),
    "sleep": lambda: asyncio.gather(*map(child, range(4)), asyncio.sleep(86_400)),
    "task group": _task_group,
    "semaphore": _semaphore,
    "wait": lambda: asyncio.wait(five()),
    "race": lambda: asyncio.wait(five(branch), return_when=asyncio.FIRST_COMPLETED),
    "timeout": lambda: asyncio.wait_for(asyncio.gather(*five(branch)), 86_400),
    "in turn": _in_turn,
    "wide": lambda: asyncio.gather(*map(child, range(110))),
    "deep": lambda: asyncio.gather(*(parent("wide" if n == LOST else "one") for n in range(20))),
    "one": lambda: child(0),
    "unique": lambda: only(1),
    "debounced": lambda: debounced(1),
    "batched": lambda: asyncio.gather(batched([1]), batched([2])),
    "failing": lambda: asyncio.gather(child(1), only(-5), child(2)),
    "wrapped": _wrapped,
    "recovered": _recovered,
    "mixed": _mixed,
}


@family.handler
async def parent(shape: str) -> None:
    await SHAPES[shape]()


@family.handler
def blocking() -> None:
    sync.wait(asyncio.gather(*five(branch)))


@family.handler(unique=Unique())
async def circular() -> None:
    await asyncio.gather(*(call_back() if n == LOST else child(n) for n in range(20)))


@family.handler
async def call_back() -> None:
    await circular()


@pytest.fixture(autouse=True)
def _serve(durable: Durable) -> None:
    durable.serve(family)


def get(durable: Durable, id: str, path: str) -> Any:
    while (document := admin(durable, "GET", f"/perdure/invocations/{id}/{path}")).get(
        "is_partial"
    ):
        pass
    return document


def children(durable: Durable, id: str) -> list[Any]:
    return get(durable, id, "children")["children"]


def start(durable: Durable, shape: str) -> str:
    return durable.client.send(parent, shape).id


def pause(durable: Durable, id: str) -> str:
    durable._do(durable._engine.admin.request("PATCH", f"/invocations/{id}/pause", b"", {}))
    return id


@pytest.mark.parametrize(
    ("shape", "beginning"),
    [
        *(
            (shape, "waiting for all of 5: ")
            for shape in (
                "calls",
                "tasks",
                "exceptions",
                "sleep",
                "task group",
                "semaphore",
                "wait",
            )
        ),
        ("race", "waiting for one of 5: "),
        ("timeout", "waiting for all of 5, or a timer until "),
    ],
)
def test_reason_says_whether_all_results_are_needed(
    durable: Durable, shape: str, beginning: str
) -> None:
    assert get(durable, start(durable, shape), "why?links=1")["sentence"].startswith(beginning)


def test_synchronous_handler_needs_all_results(durable: Durable) -> None:
    id = durable.client.send(blocking).id
    assert get(durable, id, "why")["sentence"].startswith("waiting for all of 5")


def test_paused_child_of_a_wide_fan_out_is_the_root_cause(durable: Durable) -> None:
    id = start(durable, "wide")
    paused = pause(durable, children(durable, id)[LOST]["id"])
    why = get(durable, id, "why")
    assert [link["id"] for link in why["chain"]] == [id, paused]
    assert why["sentence"].startswith("waiting for all of 110, including Family/child: paused")


def test_paused_grandchild_is_the_root_cause(durable: Durable) -> None:
    id = start(durable, "deep")
    middle = children(durable, id)[LOST]["id"]
    paused = pause(durable, children(durable, middle)[LOST]["id"])
    assert [link["id"] for link in get(durable, id, "why")["chain"]] == [id, middle, paused]


def test_call_that_is_not_awaited_yet_can_be_the_root_cause(durable: Durable) -> None:
    id = start(durable, "in turn")
    pause(durable, children(durable, id)[3]["id"])
    assert "; it has also called Family/child: paused" in get(durable, id, "why")["sentence"]


def test_deadlock_through_one_of_many_children_is_found(durable: Durable) -> None:
    id = durable.client.send(circular).id
    assert get(durable, id, "why")["circle"] == [id, children(durable, id)[LOST]["id"]]


@pytest.mark.parametrize("shape", ["unique", "debounced", "batched"])
def test_chain_follows_calls_that_join_another_invocation(durable: Durable, shape: str) -> None:
    first, second = start(durable, shape), start(durable, shape)
    durable.advance(seconds=1)
    for id in (first, second):
        shared = children(durable, id)[0]
        chain = get(durable, id, "why")["chain"]
        assert (chain[1]["id"], chain[2]["target"]) == (shared["id"], "Family/child")


def test_failure_leads_to_the_descendant_that_caused_it(durable: Durable) -> None:
    assert get(durable, start(durable, "failing"), "why")["sentence"] == (
        "failed because of Family/only: failed because of Family/child: "
        "failed with code 500: row 5 has no total"
    )


@pytest.mark.parametrize(("shape", "length"), [("wrapped", 2), ("recovered", 1)])
def test_different_error_leads_to_a_child_unless_work_continued(
    durable: Durable, shape: str, length: int
) -> None:
    assert len(get(durable, start(durable, shape), "why")["chain"]) == length


def test_children_are_counted_with_failures_first(durable: Durable) -> None:
    id = start(durable, "mixed")
    sent, waiting, purged, *_ = children(durable, id)
    pause(durable, waiting["id"])
    durable._do(
        durable._engine.admin.request("PATCH", f"/invocations/{purged['id']}/purge", b"", {})
    )
    counts = get(durable, id, "children/counts")
    assert [(each["status"], each["count"]) for each in counts["counts"]][:2] == [
        ("failed", 3),
        ("paused", 1),
    ]
    failed, paused = counts["problems"]
    assert [each["error"] for each in failed["examples"]] == [
        f"row {number} has no total" for number in (1, 2, 3)
    ]
    assert (counts["total"], paused["examples"][0]["id"]) == (5, waiting["id"])
    rows = get(durable, id, f"children?entries={purged['index']},0,{sent['index']},999")["children"]
    assert [(row["kind"], row["reason"]["code"], row.get("is_retained")) for row in rows] == [
        ("send", "failed", None),
        ("call", "failed", False),
    ]


def test_invalid_entries_are_rejected(durable: Durable) -> None:
    id = start(durable, "one")
    for entries in ("", "1,x", "-1", ",".join(["1"] * 201)):
        with pytest.raises(TerminalError, match="journal indexes"):
            get(durable, id, f"children?entries={entries}")
