"""Enqueued tasks and their options, in the fixture."""

import asyncio
import sys
from contextvars import ContextVar
from datetime import timedelta
from unittest.mock import patch

import pytest
from django.db import transaction
from django.utils import timezone
from msgspec.structs import replace
from tests.integrations.frameworks.django_app import (
    add,
    add_later,
    count_tries,
    fail,
    read_tenant,
    task,
)

from perdure import DeadlineExceeded, Pool, Retry, RetryLater, Service, Unique, current_step
from perdure.core.hashing import idempotent_invocation_id
from perdure.core.ids import format_invocation_id
from perdure.django import aclient, arun_task, as_call, client, declarations, task_options
from perdure.django.backend import _make_entry
from perdure.django.execution import DjangoTask
from perdure.django.outbox import DjangoOutbox
from perdure.django.program import load_task_services
from perdure.testing import Stuck

pytestmark = pytest.mark.slow

callers = Service("TaskCallers", elsewhere=True)
PER_TENANT = Pool("crm/{input:/tenant}", rate="1/1h")
calls: list[str] = []
errors: list[Exception] = []


@task
def sync_account(tenant: str = "acme") -> str:
    calls.append(tenant)
    if errors:
        raise errors.pop(0)
    return tenant


@task
def pay() -> None:
    calls.append(current_step().idempotency_key)
    if errors:
        raise errors.pop(0)


@task
def renamed(tenant: str = "acme") -> str:
    return "renamed"


@task
def count_down(count: int) -> None:
    calls.append(str(count))
    if count:
        count_down.using(run_after=timezone.now() + timedelta(days=1)).enqueue(count - 1).refresh()


@task
async def enqueue_both_ways() -> None:
    sync_account.enqueue("blocking")
    await (await sync_account.aenqueue("async")).arefresh()


@callers.handler
async def call_task(tenant: str) -> str:
    return await arun_task(sync_account, tenant)


@callers.handler(pools=PER_TENANT)
async def use_pool(tenant: str) -> None: ...


@pytest.fixture(autouse=True)
def _reset():
    yield
    for collection in (calls, errors, declarations.named_tasks, declarations.pooled_tasks):
        collection.clear()
    for each in (sync_account, pay, renamed, count_down):
        vars(each.func).pop(declarations.ATTRIBUTE, None)
    load_task_services()


def refreshed(result):
    result.refresh()
    return result


def test_tasks_run_on_request_with_their_retries(durable):
    flaky, failing = count_tries.enqueue(2), fail.enqueue("no tea")
    durable.advance(hours=1)
    assert refreshed(flaky).status == "READY"
    durable.run_tasks()
    assert refreshed(flaky).return_value == [3, flaky.id]
    assert (refreshed(failing).status, len(failing.errors)) == ("FAILED", 10)


@pytest.mark.parametrize(("hours", "status"), [(None, "paused"), (48, "succeeded")])
def test_task_pauses_once_its_key_is_too_old(durable, hours, status):
    if hours:
        task_options(key_lifetime=timedelta(hours=hours))(pay)
    durable.run_tasks()
    errors.append(RetryLater(timedelta(hours=31)))
    pay.enqueue()
    durable.advance(hours=32)
    assert [each.status for each in durable.client.list()] == [status]
    assert len(calls) == 1 + (status == "succeeded")


def test_later_tasks_start_immediately_and_keep_their_delays(durable):
    durable.run_tasks()
    count_down.enqueue(3)
    assert calls == ["3"]
    durable.advance(hours=25)
    assert calls == ["3", "2"]
    durable.run_tasks()
    assert calls == ["3", "2", "1", "0"]


def test_step_that_enqueues_while_the_engine_is_stopped_leaves_it_to_the_test(durable):
    durable.run_tasks()
    count_down.enqueue(0)
    with patch(
        "perdure.embed.testing.engine_driver.running_step", ContextVar("step", default="step")
    ):
        count_down.enqueue(0)
    assert calls == ["0"]
    durable.advance(seconds=1)
    assert calls == ["0", "0"]


def test_task_has_the_context_of_enqueue(durable, tenant):
    tenant.set("acme")
    result = read_tenant.enqueue()
    tenant.set("later")
    durable.run_tasks()
    assert refreshed(result).return_value == "acme"


def test_cleared_tasks_never_run(durable):
    sync_account.enqueue()
    sync_account.get_backend().clear()
    durable.run_tasks()
    assert calls == []


@pytest.mark.parametrize("repetition", range(2))
def test_nothing_leaks_into_the_next_test(repetition):
    result = add.enqueue(repetition)
    assert add.get_backend().results == [result]
    assert refreshed(result).status == "READY"


def test_async_task_enqueues_others_across_crashes(durable):
    durable.run_tasks()
    for _ in durable.crashes(*as_call(enqueue_both_ways)):
        durable.run_tasks()
        assert set(calls) == {"blocking", "async"}
        calls.clear()


def test_async_test_runs_tasks(durable_async):
    async def test():
        await durable_async.run_tasks()
        await enqueue_both_ways.aenqueue()
        assert refreshed(add_later.enqueue(1, 2)).return_value == [3]

    asyncio.run(test())
    assert sorted(calls) == ["async", "blocking"]


def test_retry_sets_the_delays(durable):
    task_options(retry=Retry(first=3600, factor=3, longest=86_400), tries=3)(sync_account)
    errors.extend([OSError()] * 5)
    start, result = durable.now, sync_account.enqueue()
    durable.run_tasks()
    assert (refreshed(result).status, result.attempts) == ("FAILED", 3)
    assert round((durable.now - start) / timedelta(hours=1)) == 4


def test_result_lists_the_errors_of_quick_retries(durable):
    task_options(retry=Retry(on=OSError, first=0.1))(sync_account)
    errors.extend([OSError()] * 11)
    result = sync_account.enqueue()
    durable.run_tasks()
    assert (refreshed(result).return_value, len(result.errors)) == ("acme", 11)


@pytest.mark.parametrize(("tries", "attempts"), [(9, 3), (2, 2)])
def test_unlisted_error_pauses_the_task(durable, tries, attempts):
    task_options(retry=Retry(on=OSError, tries=tries))(sync_account)
    errors.extend([KeyError("bug")] * attempts)
    result = sync_account.enqueue()
    with pytest.raises(Stuck, match="KeyError"):
        durable.run_tasks()
    assert len(calls) == attempts
    durable.client.invocation(as_call(sync_account)[0], result.id).resume()
    durable.run_tasks()
    assert refreshed(result).return_value == "acme"


@pytest.mark.parametrize("error", [OSError(), RetryLater(9000)])
def test_total_ends_the_retries(durable, error):
    factor = 9 if isinstance(error, OSError) else 1
    task_options(retry=Retry(first=1000, factor=factor, longest=9000, total=5000))(sync_account)
    errors.extend([OSError(), error])
    result = sync_account.enqueue()
    durable.run_tasks()
    assert (refreshed(result).status, result.attempts) == ("FAILED", 2)
    assert result.errors[-1].exception_class is type(error)


def test_named_task_also_runs_under_its_path(durable):
    earlier = sync_account.enqueue()
    task_options(name="crm:sync-account")(sync_account)
    later = sync_account.enqueue()
    durable.run_tasks()
    assert [sync_account.get_result(each.id).return_value for each in (earlier, later)] == calls
    keys = {each.key for each in durable.client.list(service=DjangoTask)}
    assert keys == {"crm:sync-account", sync_account.module_path}


def test_name_lets_an_in_flight_task_survive_a_rename(durable, monkeypatch):
    errors.append(RetryLater(3600))
    durable.run_tasks()
    result = sync_account.enqueue()
    task_options(name=sync_account.module_path)(renamed)
    with pytest.raises(ValueError, match="both named"):
        sync_account.enqueue()
    with monkeypatch.context() as patch:
        patch.delattr(sys.modules[__name__], "sync_account")
        durable.run_tasks()
    assert renamed.get_result(result.id).return_value == "renamed"


def test_deadline_counts_from_when_the_task_is_due(durable):
    task_options(deadline=timedelta(hours=1))(sync_account)
    durable.serve(callers)
    durable.set_limit("@tasks/default", concurrency=0)
    durable.run_tasks()
    expired, called = sync_account.enqueue("expired"), durable.start(call_task, "called")
    sync_account.using(run_after=timezone.now() + timedelta(hours=2)).enqueue("delayed")
    durable.advance(hours=2.5)
    durable.set_limit("@tasks/default")
    durable.run_tasks()
    assert calls == ["delayed"]
    assert refreshed(expired).errors[0].exception_class is DeadlineExceeded
    with pytest.raises(DeadlineExceeded):
        _ = called.result


def test_deadline_includes_the_time_in_the_outbox(durable):
    task_options(deadline=timedelta(hours=2))(sync_account)
    durable.serve(DjangoOutbox)
    for hours in (1, 3):
        entry = _make_entry(sync_account, [str(hours)], {})
        call = replace(entry.call, enqueued_at=timezone.now() - timedelta(hours=hours))
        durable.run(DjangoOutbox(entry.number).run, replace(entry, call=call))
    assert calls == ["1"]


def test_pools_apply_however_the_argument_is_passed(durable):
    task_options(pools=PER_TENANT, name="crm.sync")(sync_account)
    durable.run_tasks()
    with transaction.atomic():
        sync_account.enqueue()
        sync_account.enqueue("acme")
        sync_account.enqueue(tenant="acme")
        sync_account.enqueue("globex")
    assert calls == ["acme", "globex"]
    assert refreshed(renamed.enqueue()).is_finished
    durable.advance(hours=1.5)
    assert len(calls) == 3
    durable.set_limit("@tasks/default", concurrency=0)
    with pytest.raises(Stuck, match="@tasks/default"):
        durable.run_tasks()


def test_only_the_pool_that_no_task_uses_is_reported(caplog):
    task_options(pools=Pool("ledger/{input:/tenant}", concurrency=2))(sync_account)
    Pool("ledger/acme", concurrency=9)
    load_task_services()
    [warning] = [message for message in caplog.messages if "@ledger" in message]
    assert "@ledger/acme" in warning


def test_tasks_share_a_pool_with_handlers(durable):
    task_options(pools="@crm/{input:/tenant}")(sync_account)
    durable.run(use_pool, "Müller & Söhne")
    run = durable.start(call_task, "Müller & Söhne")
    durable.advance(minutes=30)
    assert calls == []
    assert run.result == "Müller & Söhne"


@pytest.mark.parametrize(
    "options",
    [
        {"retry": 3},
        {"tries": 2, "retry": Retry(tries=3)},
        {"name": "a/b"},
        {"deadline": 0},
        {"unique": True},
        {"unique": "{account}"},
        {"deadline": 1e12},
        {"pools": "@a @b @c"},
        {"pools": Pool("tasks/mail")},
    ],
)
def test_invalid_options_are_rejected(options):
    with pytest.raises((TypeError, ValueError), match=next(iter(options))):
        task_options(**options)(renamed)


def later(task):
    return task.using(run_after=timezone.now() + timedelta(hours=1))


def test_unique_task_is_joined_however_it_is_enqueued(durable):
    task_options(unique="{input:/tenant}")(sync_account)
    durable.serve(callers, DjangoOutbox)
    durable.run_tasks()
    errors.append(RetryLater(3600))
    ids = [sync_account.enqueue("acme").id]
    with transaction.atomic():
        ids += [sync_account.enqueue().id, sync_account.enqueue(tenant="acme").id]
    entry = _make_entry(sync_account, [], {})
    durable.start(DjangoOutbox(entry.number).run, entry)
    ids.append(
        format_invocation_id(
            idempotent_invocation_id("DjangoTask", entry.path, "run", entry.number)
        )
    )
    caller = durable.start(call_task, "acme")
    sync_account.enqueue("other")
    assert not any(sync_account.get_result(id).is_finished for id in ids)
    assert (caller.result, calls) == ("acme", ["acme", "other", "acme"])
    results = [sync_account.get_result(id) for id in ids]
    assert [(each.id, each.return_value) for each in results] == [(id, "acme") for id in ids]
    sync_account.enqueue()
    assert calls == ["acme", "other", "acme", "acme"]


def test_each_tenant_has_its_own_unique_task(durable, tenant):
    task_options(unique=Unique())(sync_account)
    results = []
    for name in ("acme", "globex", "acme"):
        tenant.set(name)
        results.append(later(sync_account).enqueue(name))
    durable.run_tasks()
    assert [refreshed(each).return_value for each in results] == ["acme", "globex", "acme"]
    assert sorted(calls) == ["acme", "globex"]


def test_unique_task_is_replaced(durable):
    task_options(unique=Unique(replace=True))(sync_account)
    results = [later(sync_account).enqueue(tenant) for tenant in "ab"]
    durable.run_tasks()
    assert ([refreshed(each).status for each in results], calls) == (
        ["FAILED", "SUCCESSFUL"],
        ["b"],
    )


def test_missing_unique_key_fails_before_the_commit():
    task_options(unique="{input:/tenant}")(sync_account)
    with transaction.atomic(), pytest.raises(ValueError, match="input:/tenant"):
        sync_account.enqueue(None)


@pytest.mark.parametrize(("key", "status"), [("", "FAILED"), ("{input:/count}", "SUCCESSFUL")])
def test_task_never_joins_itself(durable, key, status):
    task_options(unique=key, tries=1)(count_down)
    result = count_down.enqueue(1)
    durable.run_tasks()
    assert refreshed(result).status == status
    assert all("own unique key" in error.traceback for error in result.errors)


@callers.handler
async def call_tomorrow() -> str:
    await asyncio.sleep(86400)
    return f"{await arun_task(add_later, 1, 2)}"


@task
def use_client() -> str:
    started = client.send(call_tomorrow)
    started.signal("unused")
    return started.describe().handler + client.call(call_tomorrow)


@task
async def use_async_client() -> str:
    started = await aclient.send(call_tomorrow)
    await started.signal("unused")
    return (await started.describe()).handler + await aclient.call(call_tomorrow)


@pytest.mark.warns("without reading the signal 'unused'")
@pytest.mark.parametrize("is_async_test", [False, True])
def test_tasks_use_the_clients(durable, durable_async, is_async_test):
    durable.serve(callers)
    results = use_client.enqueue(), use_async_client.enqueue()
    if is_async_test:
        asyncio.run(durable_async.run_tasks())
    else:
        durable.run_tasks()
    assert [refreshed(each).return_value for each in results] == ["call_tomorrow[3]"] * 2


def test_client_manages_schedules_and_reads_steps(durable):
    durable.serve(callers)
    client.schedules.create("hourly", "1h", call_task, "acme")
    durable.advance(hours=1)
    client.schedules.pause("hourly")
    assert [each.status for each in client.schedules.list()] == ["paused"]
    assert [each.name for run in client.list() for each in run.steps()] == ["sync_account"]
