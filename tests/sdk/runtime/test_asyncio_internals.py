"""Each assumption about asyncio's internals, checked on a plain event loop.

If one of these fails on a new Python release, adapt the function that it calls.
"""

import asyncio
import sys
from contextlib import suppress
from contextvars import ContextVar

import anyio
import pytest

from perdure.sdk.runtime import asyncio_internals as internals
from perdure.sdk.runtime.asyncio_internals import EXPLICIT, CancelOrigin


class Task(asyncio.Task):
    """Records the origin of each cancellation."""

    def __init__(self, coroutine, **options):
        super().__init__(coroutine, **options)
        self.origins = []

    def cancel(self, msg=None):
        self.origins.append(internals.find_origin(self, sys._getframe(1)))
        return super().cancel(msg)


class Loop(asyncio.SelectorEventLoop):
    """Records what ``DurableLoop`` learns from the callers of its methods."""

    group_exit = shielded = gather = timer = handle = None

    def create_task(self, coro, *, name=None, context=None, **_):
        return Task(coro, loop=self, name=name, context=context)

    def create_future(self):
        future = super().create_future()
        self.shielded = internals.shielded_by(sys._getframe(1))
        if internals.is_group_exit(sys._getframe(1)):
            self.group_exit = future
        return future

    def get_debug(self):
        self.gather = internals.gather_of(sys._getframe(1)) or self.gather
        return False

    def call_soon(self, *args, **options):
        self.handle = super().call_soon(*args, **options)
        return self.handle

    def call_at(self, *args, **options):
        self.timer = super().call_at(*args, **options)
        return self.timer


def on_plain_loop(test):
    """Runs a test with the loop and a pending future."""

    def run():
        with asyncio.Runner(loop_factory=Loop) as runner:
            runner.run(test(runner.get_loop(), runner.get_loop().create_future()))

    return run


async def start(awaitable, group=asyncio):
    """Returns a task that is blocked on ``awaitable``."""

    async def wait():
        await awaitable

    task = group.create_task(wait())
    await asyncio.sleep(0)
    return task


def dependents_of(future):
    return [*map(internals.dependent_of, internals.callbacks_of(future))]


@on_plain_loop
async def test_timeout_is_recognized_through_tasks_and_gather(loop, future):
    child = await start(future)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await asyncio.gather(child)
    assert asyncio.current_task().origins == [CancelOrigin(is_timeout=True, is_local=True)]
    assert child.origins == [CancelOrigin(is_timeout=True)]


@on_plain_loop
async def test_wait_for_is_a_timeout_when_it_expires(loop, future):
    for seconds in (0, 1e-9):
        child = await start(loop.create_future())
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(child, seconds)
        assert child.origins == [CancelOrigin(is_timeout=True)]


@on_plain_loop
async def test_wait_for_is_not_a_timeout_when_it_is_cancelled(loop, future):
    child = await start(future)
    parent = await start(asyncio.wait_for(child, 3600))
    parent.cancel()
    await asyncio.wait([parent])
    assert child.origins == [EXPLICIT]


@on_plain_loop
async def test_cancel_scope_of_anyio_is_a_timeout(loop, future):
    with anyio.move_on_after(0):
        await future
    assert asyncio.current_task().origins == [CancelOrigin(is_timeout=True, is_local=True)]


@on_plain_loop
async def test_group_reveals_its_failed_child(loop, future):
    parent, error = asyncio.current_task(), KeyError()
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            child, sibling = await start(future, group), await start(loop.create_future(), group)
            future.set_exception(error)
            with suppress(asyncio.CancelledError):
                await loop.create_future()
            inside = parent.origins[0].is_obsolete(parent), parent.origins[0].spares(parent)
    assert sibling.origins == [CancelOrigin(group=group, error=error)]
    assert parent.origins == [sibling.origins[0]._replace(is_local=True, failed_child=child)]
    assert inside == (False, False)
    assert parent.origins[0].is_obsolete(parent)


@on_plain_loop
async def test_group_reveals_the_error_of_its_block(loop, future):
    parent, error, spared = asyncio.current_task(), KeyError(), []
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            child = await start(future, group)
            future.add_done_callback(lambda _: spared.append(child.origins[0].spares(parent)))
            raise error
    assert child.origins == [CancelOrigin(group=group, error=error)]
    assert spared == [True]


@on_plain_loop
async def test_failed_group_renews_a_cancellation(loop, future):
    async def fail_when_cancelled():
        async with asyncio.TaskGroup():
            with suppress(asyncio.CancelledError):
                await future
            raise KeyError

    task = await start(fail_when_cancelled())
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    renewals = [CancelOrigin(is_local=True, is_renewal=True)] * (sys.version_info >= (3, 13))
    assert task.origins == [EXPLICIT, *renewals]


@pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15")
@on_plain_loop
async def test_group_cancel_is_local_only_to_the_task_of_its_block(loop, future):
    async def stop():
        group.cancel()

    async with asyncio.TaskGroup() as group:
        sibling, caller = await start(future, group), group.create_task(stop())
    assert sibling.origins == caller.origins == [EXPLICIT]
    origin = CancelOrigin(is_local=True, group=group, is_group_cancel=True)
    assert asyncio.current_task().origins == [origin]


def cancel_from(module, name, task):
    names = {"__name__": module}
    exec(f"def {name}(victim, self=None): victim.cancel()", names)
    names[name](task)


@on_plain_loop
async def test_functions_of_other_packages_are_not_recognized_by_name(loop, future):
    task = await start(future)
    for name in ("_on_timeout", "_deliver_cancellation", "_on_task_done", "_cancel_and_wait"):
        cancel_from("asyncio_tools", name, task)
    assert task.origins == [EXPLICIT] * 4


@on_plain_loop
async def test_function_named_cancel_is_not_mistaken_for_its_caller(loop, future):
    async def cancel():
        task.cancel()

    task = asyncio.create_task(cancel())
    await asyncio.wait([task])
    assert task.origins == [EXPLICIT]


@on_plain_loop
async def test_unfamiliar_code_in_asyncio_still_cancels(loop, future):
    task = await start(future)
    for name in ("_abort", "_on_task_done", "cancel", "stop"):
        cancel_from("asyncio.taskgroups", name, task)
    asyncio.TaskGroup._abort(type("Group", (), {"_tasks": [task]})())  # from an unknown caller
    assert task.cancelling() == 5
    assert not any(each.is_timeout or each.is_local or each.error for each in task.origins)


@on_plain_loop
async def test_error_can_be_read_without_retrieving_it(loop, future):
    assert internals.error_of(future) is None
    future.set_exception(error := KeyError())
    assert internals.error_of(future) is error
    assert internals.has_unseen_error(future)
    future.exception()
    assert not internals.has_unseen_error(future)


@on_plain_loop
async def test_task_and_its_future_refer_to_each_other(loop, future):
    assert not internals.has_callbacks(future)
    task = await start(future)
    assert internals.has_callbacks(future)
    assert internals.waiter_of(task) is future
    assert dependents_of(future) == [task]


@on_plain_loop
async def test_cancellation_of_a_running_task_is_pending(loop, future):
    task = asyncio.current_task()
    task.cancel()
    assert internals.has_pending_cancel(task)
    with suppress(asyncio.CancelledError):
        await future
    assert not internals.has_pending_cancel(task)


@on_plain_loop
async def test_gather_and_its_children_refer_to_each_other(loop, future):
    outer = asyncio.gather(future)
    assert loop.gather is outer
    assert internals.children_of(outer) == [future]
    assert dependents_of(future) == [outer]


@on_plain_loop
async def test_shield_reveals_both_of_its_futures(loop, future):
    outer = asyncio.shield(future)
    assert loop.shielded is future
    assert dependents_of(future) == [outer]
    assert [*map(internals.is_shield_bookkeeping, internals.callbacks_of(outer))] == [True]
    outer.cancel()
    await asyncio.sleep(0)
    assert all(map(internals.is_shield_bookkeeping, internals.callbacks_of(future)))


@on_plain_loop
async def test_wait_depends_on_its_operands_unless_it_is_a_race(loop, future):
    task = await start(waiting := asyncio.wait([future]))
    await start(asyncio.wait([future], return_when=asyncio.FIRST_COMPLETED))
    assert dependents_of(future) == [internals.waiter_of(task), None]
    assert internals.operands_of(waiting.cr_await.cr_frame) == [future]


@on_plain_loop
async def test_wait_for_depends_on_its_operand(loop, future):
    task = await start(waiting := asyncio.wait_for(future, 3600))
    assert dependents_of(future) in ([task], [internals.waiter_of(task)])
    assert internals.operands_of(waiting.cr_frame) == [future]


@on_plain_loop
async def test_exiting_groups_depend_on_their_tasks(loop, future):
    async def child():
        await asyncio.sleep(0)
        assert loop.group_exit is internals.waiter_of(parent)
        assert dependents_of(asyncio.current_task()) == [loop.group_exit]

    parent = asyncio.current_task()
    async with asyncio.TaskGroup() as group:
        group.create_task(child())
    async with anyio.create_task_group() as group:
        group.start_soon(child)


@on_plain_loop
async def test_as_completed_is_idle_until_a_result_is_awaited(loop, future):
    result = next(iter(asyncio.as_completed([future])))
    [callback] = internals.callbacks_of(future)
    assert internals.is_idle_iterator(callback)
    await start(result)
    assert not internals.is_idle_iterator(callback)


@on_plain_loop
async def test_callbacks_of_other_packages_are_not_recognized_by_name(loop, future):
    def awaited_by(_): ...
    def _log_on_exception(_): ...
    async def __aexit__():
        loop.create_future()

    future.add_done_callback(awaited_by)
    await __aexit__()
    assert internals.callbacks_of(future) == [awaited_by]
    assert not internals.is_shield_bookkeeping(_log_on_exception)
    assert loop.group_exit is None


@on_plain_loop
async def test_finished_task_can_be_made_to_fail(loop, future):
    future.set_result(None)
    task = await start(future)
    internals.make_failed(task, error := KeyError())
    assert internals.error_of(task) is error
    assert await asyncio.gather(task, return_exceptions=True) == [error]


@on_plain_loop
async def test_handles_reveal_what_they_resume(loop, future):
    task = asyncio.create_task(asyncio.sleep(3600))
    assert internals.scheduled_task_of(loop.handle) is task
    await asyncio.sleep(0)
    assert internals.sleeper_of(loop.timer) is internals.waiter_of(task) is not None
    assert internals.sleeper_of(loop.call_later(3600, future.cancel)) is None


@on_plain_loop
async def test_relays_are_told_from_the_programs_callbacks(loop, future):
    def gather():
        return lambda _: None

    asyncio.gather(future)
    asyncio.shield(future)
    await start(asyncio.wait([future]))
    await start(future)
    future.add_done_callback(gather())
    handles = [asyncio.Handle(each, (), loop) for each in internals.callbacks_of(future)]
    assert [*map(internals.is_relay, handles)] == [True, True, True, False, False]
    future.set_result(None)


@on_plain_loop
async def test_light_handle_runs_in_its_context_unless_cancelled(loop, future):
    def note(argument):
        calls.append((argument, variable.get(), sys._getframe(1).f_code))

    calls, variable = [], ContextVar("variable", default="before")
    handle = internals.LightHandle(note, (1,), loop, None)
    assert all(hasattr(handle, name) for name in asyncio.Handle.__slots__)
    variable.set("after")
    internals.run_handle(handle)
    handle.cancel()
    internals.run_handle(handle)
    assert calls == [(1, "before", internals.CALLBACK_RUNNER)]


def test_sleeping_task_is_recognized():
    async def nap():
        await asyncio.sleep(3600)

    async def main():
        tasks = [asyncio.create_task(each) for each in (nap(), asyncio.Event().wait())]
        await asyncio.sleep(0)
        assert [*map(internals.is_asleep, tasks)] == [True, False]

    asyncio.run(main())
