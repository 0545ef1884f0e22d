"""A rerun neither undoes earlier work nor relies on work that has been undone."""

import asyncio
import re

import pytest
from tests.embed.admin_requests import admin

from perdure import (
    Object,
    Saga,
    Service,
    TerminalError,
    Workflow,
    handler,
    signal,
    state,
    step,
    sync,
)
from perdure.sdk.api.rerun_states import RerunStates
from perdure.sdk.api.states import States

tours = Service("Tours", elsewhere=True)
effects: list[str] = []
broken: set[str] = set()


@pytest.fixture(autouse=True)
def _serve(durable):
    effects.clear()
    broken.clear()
    durable.serve(tours, Playlist, SyncPlaylist, Room, Desk, Diary, Wallet)


@step
async def perform(action: str) -> None:
    if action in broken:
        raise TerminalError(f"can't {action}")
    effects.append(action)


# --- State that is changed in place ---------------------------------------------------------------


class Playlist(Object, elsewhere=True):
    songs = state(factory=list[str])

    @handler
    async def add(self, song: str, needs_approval: bool = False) -> None:
        self.songs.append(song)
        await asyncio.gather(perform("license"), perform("index"))
        if needs_approval:
            await signal("approved", bool)
        await perform("announce")

    @handler
    async def stumble(self) -> None:
        self.songs.append("a")
        if broken:
            raise ConnectionError(broken.pop())
        await perform("license")

    @handler
    async def add_pair(self) -> None:
        self.songs.append("a")
        licensed = perform("license")
        self.songs.append("b")
        await licensed

    @handler
    async def idle(self) -> None:
        await asyncio.sleep(60)

    @handler
    async def play(self) -> None:
        self.songs.append("intro")
        await perform("license")
        self.songs.append("outro")

    @handler
    async def read(self) -> list[str]:
        return self.songs


@sync.step(name="perform")
def perform_in_thread() -> None:
    effects.append("performed")


class SyncPlaylist(sync.Object, elsewhere=True):
    songs = state(factory=list[str])

    @sync.handler
    def add(self, song: str) -> None:
        self.songs.append(song)
        for _ in range(3):
            perform_in_thread()

    @sync.handler
    def read(self) -> list[str]:
        return self.songs


class Wallet(Object, elsewhere=True, lazy_state=True):
    balance = state(0)

    @handler
    async def deposit(self, amount: int) -> int:
        await perform("check")
        await perform("charge")
        self.balance += amount
        return self.balance


class Diary(Workflow, elsewhere=True):
    lines = state(factory=list[str])

    @handler
    async def run(self) -> None:
        self.lines.append("opened")
        await perform("write")

    @handler
    async def read(self) -> list[str]:
        return self.lines


@pytest.mark.parametrize("kind", [Playlist, SyncPlaylist])
def test_reruns_do_not_overwrite_the_changes_of_later_calls(durable, kind):
    run = durable.run(kind("p").add, "a")
    durable.run(kind("p").add, "b")
    for number in (1, 1, 2, 3, 1, 3):
        run = run.rerun(from_step=f"perform#{number}")
        assert (run.result, durable.run(kind("p").read).result) == (None, ["a", "b"])


def test_change_before_the_step_is_awaited_is_not_stored_again(durable):
    run = durable.run(Playlist("p").add_pair)
    durable.run(Playlist("p").add, "c")
    run.rerun(from_step="perform")
    assert durable.run(Playlist("p").read).result == ["a", "b", "c"]


def test_rerun_reads_the_current_value_of_prefetched_state(durable):
    broken.add("charge")
    run = durable.run(Wallet("w").deposit, 10).rerun(from_step="perform#1")
    broken.clear()
    durable.run(Wallet("w").deposit, 500)
    assert run.rerun(from_step="perform#2").result == 510


def test_rerun_that_would_repeat_a_write_over_a_newer_value_is_refused(durable):
    run = durable.run(Playlist("p").play).rerun(from_step="perform")
    durable.run(Playlist("p").add, "b")
    with pytest.raises(TerminalError, match="has changed since"):
        run.rerun(from_step="perform")
    assert durable.run(Playlist("p").read).result == ["intro", "outro", "b"]


def test_rerun_that_would_repeat_a_write_is_refused_while_the_object_is_busy(durable):
    run = durable.run(Playlist("p").play)
    durable.start(Playlist("p").idle)
    with pytest.raises(TerminalError, match="in progress"):
        run.rerun(from_step="perform")


def test_change_after_the_chosen_step_is_stored(durable):
    broken.add("license")
    run = durable.run(Playlist("p").play)
    broken.clear()
    run.rerun(from_step="perform")
    assert durable.run(Playlist("p").read).result == ["intro", "outro"]


def test_retry_gets_past_an_error_that_followed_a_change(durable):
    broken.add("network")
    assert durable.run(Playlist("p").stumble).result is None
    assert durable.run(Playlist("p").read).result == ["a"]


def test_workflow_stores_the_change_again_after_its_rollback(durable):
    durable.run(Diary("d").run).rerun(from_step="perform")
    assert durable.run(Diary("d").read).result == ["opened"]


def test_rerun_that_an_earlier_release_recorded_replays(durable, monkeypatch):
    run = durable.run(Playlist("p").add, "a", True)
    run.signal("approved", True)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(RerunStates, "_send", States._send)
        again = run.rerun(from_step="perform#1")
        durable.advance(hours=1)
    again.signal("approved", True)
    assert again.result is None
    assert "set songs" in again.journal


# --- Cleanup --------------------------------------------------------------------------------------


@tours.handler
async def hold(depth: int) -> None:
    if depth:
        return await hold(depth - 1)
    await perform("hold")
    try:
        await asyncio.sleep(3600)
    except asyncio.CancelledError:
        await asyncio.sleep(600)
        await perform("release")
        raise


@pytest.mark.parametrize(("depth", "interrupt"), [(1, True), (3, True), (1, False)])
def test_rerun_starts_after_its_old_calls_have_cleaned_up(durable, depth, interrupt):
    run = durable.start(hold, depth)
    if not interrupt:
        admin(durable, "PATCH", f"/invocations/{run.id}/cancel")
        durable.advance(seconds=1)
    path = f"/invocations/{run.id}/restart-as-new?from_entry=0&interrupt=true"
    id = admin(durable, "PATCH", path)["new_invocation_id"]
    shown = admin(durable, "GET", f"/perdure/invocations/{id}")
    reason = shown["reason"]
    assert "clean up" in reason["short"] and "awaiting" not in shown
    assert [each["target"] for each in reason["waits_for"]] == ["Tours/hold"]
    durable.advance(hours=2)
    assert effects == ["hold", "release", "hold"]


@pytest.mark.parametrize("depth", [0, 1])
def test_second_rerun_is_refused_until_the_first_has_cleaned_up(durable, depth):
    broken.add("hold")
    run = durable.run(hold, depth)
    broken.clear()
    first = admin(durable, "PATCH", f"/invocations/{run.id}/restart-as-new")["new_invocation_id"]
    durable.advance(seconds=1)
    admin(durable, "PATCH", f"/invocations/{first}/cancel")
    durable.advance(seconds=1)
    with pytest.raises(TerminalError, match="still cleaning up") as refusal:
        run.rerun()
    assert (first in str(refusal.value)) == (depth == 0)
    durable.advance(minutes=11)
    assert (run.rerun().result, effects) == (None, ["hold", "release", "hold"])


class Desk(Object, elsewhere=True):
    @handler
    async def sell(self) -> None:
        async with Saga() as saga:
            saga.undo(perform, "refund")
            await hold_at_desk()

    @handler
    async def call_itself(self) -> None:
        async with Saga() as saga, asyncio.timeout(5):
            saga.undo(perform, "refund")
            await release_at_desk()

    @handler
    async def release(self) -> None:
        await perform("release")


@tours.handler
async def release_at_desk() -> None:
    await Desk("d").release()


@tours.handler
async def hold_at_desk() -> None:
    try:
        await asyncio.sleep(3600)
    except asyncio.CancelledError:
        await Desk("d").release()
        raise


def test_saga_stops_waiting_for_cleanup_that_needs_its_lock(durable, caplog):
    run = durable.start(Desk("d").sell)
    admin(durable, "PATCH", f"/invocations/{run.id}/cancel")
    durable.advance(minutes=9)
    assert effects == []
    durable.advance(minutes=2)
    assert effects == ["refund", "release"]
    assert "has stopped waiting for the cancelled call inv_" in caplog.text


def test_saga_does_not_wait_for_a_call_queued_behind_its_lock(durable):
    durable.start(Desk("d").call_itself)
    durable.advance(minutes=1)
    assert effects == ["refund"]


def test_advice_resolves_cleanup_that_needs_a_reruns_lock(durable):
    run = durable.start(Desk("d").sell)
    admin(durable, "PATCH", f"/invocations/{run.id}/restart-as-new?from_entry=0&interrupt=true")
    durable.advance(minutes=5)
    why = admin(durable, "GET", f"/perdure/invocations/{run.id}/why")["sentence"]
    ((verb, id),) = re.findall(r"itself: (cancel|kill) .*?(inv_\w+)", why)
    admin(durable, "PATCH", f"/invocations/{id}/{verb}")
    durable.advance(minutes=5)
    assert effects == ["release"]


# --- Work that has been undone --------------------------------------------------------------------


class Room(Workflow, elsewhere=True):
    @handler
    async def run(self) -> None:
        await perform("book")


@tours.handler
async def book() -> None:
    await perform("book")


@tours.handler
async def book_room() -> None:
    await Room("r").run()


@tours.handler
async def tour(how: str) -> None:
    if how == "saga in a child":
        await tour("workflow")
        return
    if how == "before the saga":
        await Room("r").run()
    async with Saga() as saga:
        saga.undo(perform, "undo")
        if how == "workflow":
            await Room("r").run()
        elif how == "indirect":
            await book_room()
        elif how == "key":
            await book.using(idempotency_key="fixed")()
        else:
            await book()
        await perform("pay")


def failed_tour(durable, how: str, action: str = "pay"):
    broken.add(action)
    run = durable.run(tour, how)
    assert effects[-1] == "undo"
    broken.clear()
    effects.clear()
    return run


@pytest.mark.slow
@pytest.mark.parametrize("remedy", ["purge", "restart-as-new?from_entry=0"])
@pytest.mark.parametrize("how", ["workflow", "indirect", "key", "saga in a child"])
def test_rerun_is_refused_until_undone_work_can_be_redone(durable, how, remedy):
    run = failed_tour(durable, how)
    with pytest.raises(TerminalError, match="has compensated"):
        admin(durable, "PATCH", f"/invocations/{run.id}/restart-as-new")
    with pytest.raises(TerminalError, match="has compensated") as refusal:
        run.rerun()
    (callee,) = re.findall(r"`perdure invocations purge (inv_\w+)`", str(refusal.value))
    admin(durable, "PATCH", f"/invocations/{callee}/{remedy}")
    assert (run.rerun().result, effects) == (None, ["book", "pay"])


@pytest.mark.parametrize("how", ["plain call", "before the saga"])
def test_rerun_that_redoes_all_undone_work_is_accepted(durable, how):
    assert (failed_tour(durable, how).rerun().result, effects) == (None, ["book", "pay"])


def test_rerun_needs_force_if_undone_work_was_only_partly_redone(durable):
    run = failed_tour(durable, "workflow")
    with pytest.raises(TerminalError, match="has compensated") as refusal:
        run.rerun()
    (callee,) = re.findall(r"`perdure invocations purge (inv_\w+)`", str(refusal.value))
    admin(durable, "PATCH", f"/invocations/{callee}/restart-as-new?from_entry=3")
    with pytest.raises(TerminalError, match="won't repeat its earlier work"):
        run.rerun()
    assert (run.rerun(force=True).result, effects) == (None, ["pay"])


def test_compensation_can_be_rerun(durable):
    failed_tour(durable, "workflow").rerun(from_step="perform#last")
    assert effects == ["undo"]


def test_rerun_may_attach_to_a_failure(durable):
    assert "can't book" in str(failed_tour(durable, "workflow", "book").rerun().outcome)


@tours.handler
async def reserve() -> None:
    try:
        async with Saga() as saga:
            saga.undo(perform, "undo")
            await Room("r").run()
            await perform("pay")
            await asyncio.sleep(60)
    except TerminalError:
        await signal("reviewed", bool)


@tours.handler
async def reserve_indirectly() -> None:
    await reserve()


def test_interruption_that_may_undo_reused_work_needs_force(durable):
    run = durable.start(reserve_indirectly)
    with pytest.raises(TerminalError, match="may still undo"):
        run.rerun(interrupt=True)
    assert effects == ["book", "pay"]
    assert run.rerun(interrupt=True, force=True).result is None


def test_rerun_from_the_first_compensation_stays_cancelled(durable):
    run = durable.start(reserve)
    run.cancel()
    for _ in range(2):
        run = run.rerun(from_step="perform#last")
        assert "cancelled" in str(run.outcome)
    assert effects == ["book", "pay", "undo", "undo", "undo"]


@pytest.mark.parametrize(("point", "advice"), [("perform#1", "Room/run"), ("run", "purge")])
def test_unfinished_run_cannot_rely_on_undone_work(durable, point, advice):
    broken.add("pay")
    run = durable.start(reserve)
    with pytest.raises(TerminalError, match=advice):
        run.rerun(from_step=point, interrupt=True)
