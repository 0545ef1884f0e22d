"""What a node logs about its workers' output, and about OpenTelemetry's variables."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from tests.system.process.supervised import supervised

pytestmark = pytest.mark.slow

PROGRAM = """
import contextlib, io, logging, os, structlog
from perdure import Retry, Service, step

jobs = Service("Jobs")
log = logging.getLogger("shop")

@step(process=True)
def in_process() -> None:
    log.error("forwarded", exc_info=KeyError("child"))
    logging.error("from the root of the child")

@step(retry=Retry(tries=1))
def charge() -> None:
    log.warning("charging")
    raise ConnectionError("the bank is down")

@step
def write() -> None:
    print("working...", end="")
    log.warning("two\\nlines")
    log.info("below the default level")
    log.error("x" * 400_000)
    with contextlib.redirect_stderr(io.StringIO()) as captured:
        log.warning("redirected")
    print("captured", repr(captured.getvalue()))
    processors = [structlog.processors.add_log_level, structlog.processors.JSONRenderer()]
    structlog.wrap_logger(None, processors).warning("declined", order=7)

@step
def finish() -> None:
    logging.error("from the root", exc_info=KeyError("worker"))
    print("finished")

@jobs.handler
async def work(_: None) -> None:
    await write()
    await in_process()
    try:
        await charge()
    finally:
        await finish()

@jobs.handler
async def pid() -> int:
    return os.getpid()
"""
JSON = {"PERDURE_LOG_FORMAT": "json"}


def run(folder: Path, program: str, settings: dict[str, str]) -> tuple[list[str], Any]:
    """Calls ``work``, and returns the lines of the log and the description of the invocation."""

    async def scenario() -> tuple[list[str], Any]:
        async with supervised(folder, program, "up", settings) as system:
            await system.wait_for_worker()
            id = await system.send("work", None)
            await system.wait_for_status(id, "completed")
            await system.wait_for_log("finished")
            description = await system.describe(id)
            system.server.terminate()
            return system.server.log_path.read_text().splitlines(), description

    return asyncio.run(scenario())


def find_events(lines: list[str], name: str) -> list[dict[str, Any]]:
    events = (json.loads(line) for line in lines if line.startswith("{"))
    return [event for event in events if event["event"] == name]


def test_records_keep_their_level_without_logging_configuration(tmp_path: Path) -> None:
    settings = JSON | {"PERDURE_FAILURE_LOG_LINES": "5"}
    lines, description = run(tmp_path, PROGRAM, settings)
    events = find_events(lines, "handlers.output")
    assert {event["process"] for event in events} == {"handlers-1"}
    by_text = {event["text"]: event for event in events}
    expected = {
        "working...": ("INFO", None),
        "two\nlines": ("WARNING", None),
        r"captured 'redirected\n'": ("INFO", None),
        "forwarded": ("ERROR", "KeyError: 'child'"),
        "ERROR:root:from the root of the child": ("ERROR", None),
        "ERROR:root:from the root": ("ERROR", "KeyError: 'worker'"),
    }
    for text, outcome in expected.items():
        assert (by_text[text]["level"], by_text[text].get("exception")) == outcome, text
    assert "below the default level" not in by_text
    parts = [event for event in events if event["text"].startswith("xxx")]
    assert sum(len(event["text"]) for event in parts if event["level"] == "ERROR") == 400_000
    (parsed,) = (event for event in events if "data" in event)
    assert (parsed["level"], parsed["data"]["order"]) == ("WARNING", 7)
    failures = [event for event in events if "the bank is down" in str(event)]
    assert "INFO" not in {event["level"] for event in failures}
    assert any("Traceback" in event.get("exception", "") for event in failures)
    assert "perdure-record" not in f"{lines}{description}"
    assert find_events(lines, "traces.disabled") == []


def test_configured_logging_keeps_its_format_and_its_levels(tmp_path: Path) -> None:
    program = PROGRAM + 'logging.basicConfig(level="INFO", format="%(levelname)s %(message)s")'
    lines, description = run(tmp_path, program, JSON | {"PERDURE_FAILURE_LOG_LINES": "5"})
    events = find_events(lines, "handlers.output")
    outputs = [(event["level"], event["text"], event.get("exception")) for event in events]
    for expected in [
        ("INFO", "working...", None),
        ("WARNING", "WARNING two\nlines", None),
        ("INFO", "INFO below the default level", None),
        ("ERROR", "ERROR forwarded", "KeyError: 'child'"),
        ("ERROR", "ERROR from the root of the child", None),
        ("ERROR", "ERROR from the root", "KeyError: 'worker'"),
    ]:
        assert outputs.count(expected) == 1, expected
    failures = {event["level"] for event in events if "the bank is down" in str(event)}
    assert "ERROR" in failures and "INFO" not in failures
    assert "perdure-record" not in f"{lines}{description}"


def test_text_format_copies_output_and_notes_an_unused_trace_endpoint(tmp_path: Path) -> None:
    lines, _ = run(tmp_path, PROGRAM, {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://127.0.0.1:4318"})
    expected = {"working...two", "lines", "ERROR:root:from the root", "KeyError: 'worker'"}
    assert expected <= set(lines)
    (note,) = (line for line in lines if "traces.disabled" in line)
    assert " INFO " in note and "variable=OTEL_EXPORTER_OTLP_ENDPOINT" in note
