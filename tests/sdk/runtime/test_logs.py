"""Which log records a replay drops, and which text is available for failure reports."""

import asyncio
import copy
import io
import logging
from contextlib import closing
from datetime import UTC, datetime
from logging.handlers import MemoryHandler, QueueHandler
from queue import SimpleQueue

import pytest
from tests.sdk.handler_runs import make

from perdure.sdk.runtime import logs
from perdure.sdk.runtime.handler_attempt import running_handler_attempt
from perdure.sdk.runtime.stdlib_patches import install_patches

CARD = "4242"


class MaskingFormatter(logging.Formatter):
    def format(self, record):
        return super().format(record).replace(CARD, "***")


class MasksInFormat(logging.StreamHandler):
    def format(self, record):
        return super().format(record).replace(CARD, "***")


class MasksACopy(logging.StreamHandler):
    def emit(self, record):
        record = copy.copy(record)
        record.args = ("***",)
        super().emit(record)


def console(formatter=None):
    handler = logging.StreamHandler(io.StringIO())
    handler.setFormatter(formatter or MaskingFormatter())
    return handler


@pytest.fixture
def log():
    return logging.Logger("till")


@pytest.fixture
def captured(monkeypatch):
    texts = []
    monkeypatch.setattr(logs, "observer", lambda record, text: texts.append(text))
    install_patches.cache_clear()
    install_patches()
    return texts


@pytest.mark.parametrize("create", [console, MasksInFormat, MasksACopy])
def test_text_is_captured_as_it_is_written(log, captured, create):
    log.addHandler(create())
    log.warning("charging %s", CARD)
    assert captured == ["charging ***"]


def test_console_takes_precedence_over_a_file(log, captured, tmp_path):
    with closing(logging.FileHandler(tmp_path / "private.log")) as private:
        log.addHandler(private)
        log.warning("opening")
        log.addHandler(console())
        log.warning("charging %s", CARD)
    assert captured == ["opening", "charging ***"]


def test_record_that_isnt_written_isnt_captured(log, captured):
    quiet, filtered = console(), console()
    quiet.setLevel(logging.ERROR)
    filtered.addFilter(lambda record: False)
    log.handlers = [quiet, filtered, QueueHandler(SimpleQueue()), logging.NullHandler()]
    log.warning("charging %s", CARD)
    assert captured == []


def test_flushed_records_of_other_invocations_arent_captured(log, captured):
    log.addHandler(MemoryHandler(10, target=console()))
    log.info("another customer")
    log.error("this customer")
    assert captured == ["this customer"]


def test_replays_repeat_nothing_and_formatters_may_read_the_clock(durable, log):
    class Stamping(logging.Formatter):
        def format(self, record):
            return f"{datetime.now(UTC)} {record.msg}"

    @make
    async def restock() -> None:
        log.error("the shelf is empty")
        await asyncio.sleep(3600)

    log.addHandler(output := console(Stamping()))
    assert durable.run(restock).result is None
    assert output.stream.getvalue().count("the shelf is empty") == 1


def test_tasks_that_wake_together_each_log_once(durable, log):
    async def remind(customer):
        log.error("waiting for %s", customer)
        await asyncio.sleep(3600)
        log.error("reminding %s", customer)
        await asyncio.sleep(3600)

    @make
    async def remind_all() -> None:
        await asyncio.gather(*map(remind, "abc"))

    log.addHandler(output := console())
    durable.run(remind_all)
    expected = [f"{verb} {customer}" for verb in ("waiting for", "reminding") for customer in "abc"]
    assert sorted(output.stream.getvalue().splitlines()) == sorted(expected)


def test_failure_in_the_middle_of_a_replay_is_logged(durable, caplog):
    failures = [OSError("the key store is down")]

    @make
    async def restock() -> None:
        if running_handler_attempt().journal.is_replaying and failures:
            running_handler_attempt().abort(failures.pop())
        await asyncio.sleep(3600)

    assert durable.run(restock).result is None
    assert "the key store is down" in caplog.text
