"""Tests that need pytest-django."""

import os
from contextlib import nullcontext

import pytest

import perdure
from perdure.django.testing import real_processes
from perdure.sdk.steps.django_tests import is_real_server
from perdure.testing import Stuck
from shop.models import Order
from shop.tasks import run


def test_db_fixture_works_with_crashes(durable, db):
    for number, crashed in enumerate(durable.crashes(run, "add_once", []), 1):
        assert crashed.result == Order.objects.count() == number


def test_unmarked_test_is_blocked_in_a_process_step(durable):
    with pytest.raises(Stuck, match="django_db"):
        _ = durable.run(run, "delete", ["default"]).result


def test_timeout_ends_a_step_in_a_thread(durable):
    with pytest.raises(perdure.TerminalError, match="longer than"):
        _ = durable.run(run, "freeze", []).result


def test_real_process_has_the_settings_but_no_real_data(durable, settings, db):
    settings.GREETING = "test"
    with real_processes():
        assert durable.run(run, "store", []).result == "test"
        with pytest.raises(perdure.TerminalError, match="exit code 3"):
            _ = durable.run(run, "crash", []).result
        with pytest.raises(Stuck, match="real_processes"):
            _ = durable.run(run, "delete", ["default"]).result


def test_forked_task_is_imported_in_advance_with_the_present_settings(durable, settings):
    with real_processes():
        for settings.GREETING in ("one", "two"):
            assert durable.run(run, "run_forked_task", []).result == [settings.GREETING, True]


def test_default_urls_need_an_opt_in(settings):
    assert is_real_server("http://127.0.0.1:8080") and is_real_server("http://localhost:9070")
    assert isinstance(perdure.connected(url=os.environ["SHOP_URL"]), nullcontext)
    backend = {"BACKEND": "perdure.django.Backend", "OPTIONS": {"send_in_tests": True}}
    settings.TASKS = {"default": backend}
    assert not is_real_server("http://localhost:8080")
