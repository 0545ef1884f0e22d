"""The recorded attempts of steps and handlers, and their log lines, on an embedded engine."""

import asyncio
import json
import logging
import os
import threading
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.support.planted_text import files_with
from tests.support.polling import until

from perdure import (
    AesGcmCodec,
    App,
    Client,
    Embedded,
    Retry,
    Service,
    TerminalError,
    current_step,
    decode_text,
    step,
)
from perdure.core.limits import FAILURE_LOG_BYTES_MAX, RECORDED_ATTEMPTS_MAX
from perdure.sdk.api import log_capture
from perdure.sdk.runtime.logs import FAILURE_LINES_VARIABLE

pytestmark = pytest.mark.slow

log = logging.getLogger("tests.billing")
billing = Service("Billing", elsewhere=True)
QUICK = Retry(first=0.001, factor=1)


@step(retry=QUICK)
async def flaky(name: str, failures: int) -> str:
    attempt = current_step().attempt
    log.warning("%s, attempt %d", name, attempt)
    if attempt <= failures:
        raise ConnectionError(f"{name} is down")
    return name


@step(retry=Retry(first=3600))
async def stuck(name: str) -> None:
    raise ConnectionError(f"{name} is stuck")


@step(retry=Retry(tries=1))
def in_thread() -> None:
    thread = threading.Thread(target=log.warning, args=("from a thread",))
    thread.start()
    thread.join()
    raise KeyError("total")


@step(retry=Retry(tries=1), process=True)
def in_process() -> None:
    log.warning("from a process")
    raise KeyError("total")


@billing.handler
async def retry(failures: list[int]) -> None:
    log.warning("starting")
    await asyncio.gather(*(flaky(f"bank {n}", count) for n, count in enumerate(failures)))


@billing.handler
async def wait() -> None:
    await asyncio.gather(flaky("healthy", 0), stuck("bank"))


@billing.handler
async def give_up(has_process: bool) -> None:
    await (in_process() if has_process else in_thread())


@billing.handler
def refuse(lines: list[str]) -> None:
    for line in lines:
        log.warning(line)
    raise TerminalError("refused")


@billing.handler
async def crash() -> None:
    log.warning("before the step")
    await flaky("bank", 0)
    log.warning("after the step")
    raise ConnectionError("no route")


class Billing:
    def __init__(self, engine: Embedded, admin: Client) -> None:
        self.engine, self._admin = engine, admin

    async def get(self, id: str, path: str = "") -> Any:
        return json.loads(
            await self._admin.request("GET", f"/perdure/invocations/{id}{path}", b"", {})
        )

    async def wait_for(self, id: str, path: str, text: str) -> Any:
        return await until(lambda: self.get(id, path), lambda found: text in json.dumps(found))

    async def finish(self, handler: Any, *args: Any) -> str:
        sent = await self.engine.send(handler, *args)
        await self.wait_for(sent.id, "", "completed_at")
        return sent.id

    async def failure(self, id: str) -> Any:
        times = await self.wait_for(id, "/times", "failing_completion_id")
        return await self.get(id, f"/attempts/{times['failing_completion_id']}")


def run(
    work: Callable[[Billing], Awaitable[Any]], folder: Path | None = None, codec: Any = None
) -> Any:
    async def main() -> Any:
        engine = Embedded(folder, App(billing, codec=codec), admin="127.0.0.1:0")
        async with asyncio.timeout(60), engine, Client(engine.admin_url) as admin:
            return await work(Billing(engine, admin))

    return asyncio.run(main())


def messages(attempt: Any) -> list[str]:
    return attempt["logs"].splitlines()


@pytest.fixture
def with_logs(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv(FAILURE_LINES_VARIABLE, "5")
    monkeypatch.setattr(log, "handlers", [logging.StreamHandler()])
    yield
    log_capture.configure("0")


def test_each_step_has_its_own_bounded_history_that_survives_a_restart(tmp_path: Path) -> None:
    id = run(lambda billing: billing.finish(retry, [0, 2, 30]), tmp_path)

    async def read(billing: Billing) -> None:
        times = await billing.get(id, "/times")
        assert "failing_completion_id" not in times
        short, long = times["attempt_histories"]
        assert [each["outcome"] for each in short["attempts"]] == ["failed", "failed", "succeeded"]
        assert [each["number"] for each in long["attempts"]] == [1, *range(23, 32)]
        assert long["omitted"] == 31 - RECORDED_ATTEMPTS_MAX
        first = (await billing.get(id, f"/attempts/{short['completion_id']}"))["attempts"][0]
        assert 'raise ConnectionError(f"{name} is down")' in first["stacktrace"]
        assert "bank 1 is down" in first["message"] and "logs" not in first
        assert first["pid"] == os.getpid()

    run(read, tmp_path)


def test_failing_step_is_singled_out_while_it_waits_for_its_retry() -> None:
    async def check(billing: Billing) -> None:
        failure = await billing.failure((await billing.engine.send(wait)).id)
        assert failure["step"] == "stuck"
        assert "bank is stuck" in failure["attempts"][0]["stacktrace"]

    run(check)


def test_error_of_a_step_that_waits_for_its_retry_survives_a_restart(tmp_path: Path) -> None:
    async def start(billing: Billing) -> str:
        id = (await billing.engine.send(wait)).id
        await billing.wait_for(id, "", "backing-off")
        return id

    async def check(billing: Billing) -> None:
        invocation = await billing.wait_for(id, "", "backing-off")
        assert "bank is stuck" in invocation["reason"]["sentence"]
        assert "raise ConnectionError" in invocation["last_failure"]["stacktrace"]

    id = run(start, tmp_path)
    run(check, tmp_path)


@pytest.mark.usefixtures("with_logs")
def test_attempt_carries_no_lines_of_other_attempts_steps_or_invocations() -> None:
    async def check(billing: Billing) -> None:
        id, _ = await asyncio.gather(billing.finish(retry, [2, 2]), billing.finish(retry, [3]))
        second = (await billing.get(id, "/attempts/2"))["attempts"][1]
        assert messages(second)[-1:] == ["bank 1, attempt 2"]
        assert set(messages(second)[:-1]) <= {"starting"}
        first = (await billing.get(id, "/attempts/1"))["attempts"][0]
        assert messages(first) == ["starting", "bank 0, attempt 1"]

    run(check)


@pytest.mark.usefixtures("with_logs")
@pytest.mark.parametrize("place", ["thread", "process"])
def test_step_that_gave_up_carries_its_lines(place: str) -> None:
    async def check(billing: Billing) -> None:
        failure = await billing.failure(await billing.finish(give_up, place == "process"))
        (attempt,) = failure["attempts"]
        assert failure["step"] == f"in_{place}" and messages(attempt) == [f"from a {place}"]
        assert 'raise KeyError("total")' in attempt["stacktrace"]

    run(check)


@pytest.mark.usefixtures("with_logs")
def test_retried_handler_doesnt_repeat_replayed_lines() -> None:
    async def check(billing: Billing) -> None:
        id = (await billing.engine.send(crash)).id
        await billing.wait_for(id, "/times", '"number": 2')
        first, second, *_ = (await billing.failure(id))["attempts"]
        assert messages(first) == ["before the step", "bank, attempt 1", "after the step"]
        assert messages(second) == ["after the step"]

    run(check)


@pytest.mark.usefixtures("with_logs")
def test_lines_are_bounded_and_stay_out_of_the_result() -> None:
    async def check(billing: Billing) -> None:
        id = await billing.finish(refuse, [f"line {n}" for n in range(20)])
        (attempt,) = (await billing.failure(id))["attempts"]
        assert messages(attempt) == [f"line {n}" for n in range(15, 20)]
        assert "line 19" not in json.dumps([await billing.get(id), await billing.get(id, "/times")])
        id = await billing.finish(refuse, ["é" * 100_000] * 5)
        (attempt,) = (await billing.failure(id))["attempts"]
        assert len(attempt["logs"].encode()) <= FAILURE_LOG_BYTES_MAX

    run(check)


@pytest.mark.usefixtures("with_logs")
def test_codec_covers_messages_stack_traces_and_lines(tmp_path: Path) -> None:
    codec = AesGcmCodec({"key": os.urandom(32)})

    async def check(billing: Billing) -> None:
        id = await billing.finish(retry, [1])
        attempt = (await billing.get(id, "/attempts/1"))["attempts"][0]
        for part in ("message", "stacktrace", "logs"):
            assert "bank 0" in decode_text(attempt[part], codec)
        failure = await billing.failure(await billing.finish(give_up, False))
        assert failure["step"] == "in_thread"

    run(check, tmp_path, codec)
    assert not files_with("bank 0", tmp_path)


@pytest.mark.parametrize("setting", ["on", "-1", "201"])
def test_invalid_setting_is_rejected(setting: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FAILURE_LINES_VARIABLE, setting)
    with pytest.raises(ValueError, match=FAILURE_LINES_VARIABLE):
        App(billing)
