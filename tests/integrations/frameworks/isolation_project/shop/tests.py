"""Tests for both Django's runner and pytest-django."""

import os
import subprocess
import sys
import tempfile
import threading
from contextlib import closing, suppress
from unittest import mock

from django.core import mail
from django.core.cache import cache
from django.core.management import CommandError, call_command
from django.db import transaction
from django.test import SimpleTestCase, TestCase, TransactionTestCase, override_settings

from perdure import Embedded, InvocationPaused, SyncClient, step
from perdure.testing import AsyncDurable, Durable, Stuck
from shop.models import Order
from shop.tasks import ONCE, add_many, notify, place_order, run


class DatabaseTests:
    databases = ("default", "other")

    def setUp(self):
        self.durable = self.enterContext(Durable())
        Order.objects.create(name="first")

    def test_process_step_uses_the_test_databases(self):
        Order.objects.using("other").bulk_create([Order(name="a"), Order(name="b")])
        assert self.durable.run(run, "count_in_process", []).result == 1
        assert self.durable.run(run, "delete", ["default"]).result == 1
        assert self.durable.run(run, "delete", ["other"]).result == 2
        assert not Order.objects.exists()

    @override_settings(GREETING="test")
    def test_process_step_uses_the_test_settings(self):
        assert self.durable.run(run, "greet", []).result == ["test", os.getpid()]
        assert mail.outbox[0].subject == cache.get("greeting") == "test"
        assert len(notify.get_backend().results) == 1

    def test_concurrent_steps_have_their_own_transactions(self):
        assert self.durable.run(add_many, 8).result is None
        assert Order.objects.count() == 17
        assert Order.objects.filter(name__endswith="committed").count() == 8

    def test_async_step_sees_the_rows_of_the_test(self):
        assert self.durable.run(run, "count", []).result == [1, 1]

    async def test_async_test_shares_its_rows_with_steps(self):
        with closing(AsyncDurable(self.durable)) as durable:
            assert await durable.result(await durable.run(run, "count", [])) == [1, 1]
            await durable.run(run, "delete", ["default"])
        assert not await Order.objects.aexists()

    def test_once_step_commits_and_enqueues(self):
        assert self.durable.run(run, "add_once", []).result == 2
        assert len(notify.get_backend().results) == 1

    def test_committed_tasks_run_on_request(self):
        place_order.enqueue("before")
        self.durable.run_tasks()
        with transaction.atomic():
            with suppress(OSError), transaction.atomic():
                place_order.enqueue("rolled back")
                raise OSError
            place_order.enqueue("after")
            assert Order.objects.count() == 2
        assert [each.name for each in Order.objects.order_by("pk")] == ["first", "before", "after"]

    async def test_async_test_runs_tasks(self):
        await place_order.aenqueue("before")
        async with AsyncDurable(self.durable) as durable:
            await durable.run_tasks()
            await place_order.aenqueue("after")
        assert await Order.objects.acount() == 3

    def test_crash_rolls_back_a_step_whose_thread_continues(self):
        has_crashed, may_continue, has_ended = (threading.Event() for _ in range(3))

        def add_two(name):
            if has_crashed.is_set():
                may_continue.set()
                assert has_ended.wait(30)
                return
            has_crashed.set()
            try:
                with transaction.atomic():
                    Order.objects.create(name="before")
                    self.durable.loop.call_soon_threadsafe(self.durable._crash)
                    may_continue.wait(30)
                    Order.objects.create(name="after")
            finally:
                has_ended.set()

        with mock.patch("shop.tasks.add", step(add_two, retry=ONCE)):
            assert self.durable.run(add_many, 1).result is None
        assert Order.objects.count() == 1

    def test_embedded_runs_alongside_the_test(self):
        with Embedded(None) as client:
            started = client.send(add_many, 8)
            for number in range(20):
                Order.objects.get_or_create(name=f"test {number}")
            started.result()
            assert client.call(run, "delete", ["default"]) == 37


class InTransaction(DatabaseTests, TestCase):
    @classmethod
    def setUpTestData(cls):
        place_order.enqueue("belongs to no test")

    def test_captured_callback_does_not_repeat_a_task(self):
        self.durable.run_tasks()
        with self.captureOnCommitCallbacks(execute=True):
            place_order.enqueue("once")
        assert (len(notify.get_backend().results), Order.objects.count()) == (1, 2)


class Committing(DatabaseTests, TransactionTestCase):
    def test_embedded_runs_alongside_the_test(self):
        with Embedded(None) as client:
            client.call(add_many, 8)
            assert client.call(run, "delete", ["default"]) == 17


class WithoutDatabase(SimpleTestCase):
    def test_forbidden_database_fails_without_retries(self):
        with Durable() as durable, self.assertRaisesRegex(Stuck, "not allowed"):
            _ = durable.run(run, "count", []).result
        with Embedded(None) as client, self.assertRaises(InvocationPaused):
            client.call(run, "count", [])

    def test_once_refuses_the_real_database(self):
        with Durable() as durable, self.assertRaisesRegex(Stuck, "real database"):
            _ = durable.run(run, "write_to_real_database", []).result

    def test_resource_does_not_outlive_a_test(self):
        for greeting in ("one", "two"):
            with override_settings(GREETING=greeting), Durable() as durable:
                assert durable.run(run, "read_resource", []).result == greeting

    def test_client_refuses_the_server_of_the_project(self):
        client = self.enterContext(SyncClient(os.environ["SHOP_URL"]))
        with self.assertRaisesRegex(RuntimeError, "send_in_tests"):
            client.send(add_many, 1)

    def test_client_reaches_a_test_server(self):
        engine = Embedded(self.enterContext(tempfile.TemporaryDirectory()), ingress="127.0.0.1:0")
        with engine, SyncClient(engine.ingress_url) as client:
            assert client.call(add_many, 0) is None

    def test_embedded_refuses_a_directory_of_the_project(self):
        with self.assertRaisesRegex(RuntimeError, "data directory"):
            Embedded("data")

    def test_command_does_not_replace_the_test_process(self):
        with self.assertRaisesRegex(CommandError, "A test"):
            call_command("perdure")

    def test_worker_in_a_subprocess_refuses_the_real_database(self):
        command = [sys.executable, "-c", "import perdure.django.handlers"]
        assert "real database" in subprocess.run(command, capture_output=True, text=True).stderr
