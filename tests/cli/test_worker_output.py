"""The events that a worker's output becomes in JSON logs."""

import json
import logging
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import pytest

from perdure.cli.worker_output import DATA_DEPTH_MAX, log_output
from perdure.core import structured_logging
from perdure.core.processes.record_frames import (
    FRAME_BYTES_MAX,
    Output,
    encode_record,
    request_frames,
)

Events = Callable[..., list[dict[str, Any]]]
(MARKER,) = request_frames().values()


@pytest.fixture
def events(capsys: pytest.CaptureFixture[str]) -> Iterator[Events]:
    """Logs lines of output, and returns their events as a strict parser reads them."""
    root = logging.getLogger(structured_logging.ROOT)
    handlers, level, propagates = root.handlers[:], root.level, root.propagate

    def read(*lines: str) -> list[dict[str, Any]]:
        structured_logging.configure("error", "json")
        log_output("handlers-1", [line.removesuffix("\n").encode() for line in lines])
        found = [msgspec.json.decode(line) for line in capsys.readouterr().err.splitlines()]
        for event in found:
            assert event.pop("timestamp")
            assert (event.pop("event"), event.pop("process")) == ("handlers.output", "handlers-1")
        return found

    yield read
    root.handlers[:], root.propagate = handlers, propagates
    root.setLevel(level)


@pytest.mark.parametrize(
    "line",
    [
        "",
        "ERROR: plain text",
        '[{"level": "error"}]',
        '{"level": "error"',
        '{"level": "error"} and more',
        "{'level': 'error'}",
        pytest.param('{"a":' * 50_000, id="deep"),
        pytest.param('{"a": ' + "9" * 5_000 + "}", id="long number"),
        'perdure-record-0123456789abcdef["forged", 40, "Traceback"]',
        pytest.param(f"environment: {MARKER}:17", id="marker"),
        pytest.param(f'{MARKER}["interrupted by another wri', id="broken frame"),
    ],
)
def test_other_lines_are_text_at_the_level_info(events: Events, line: str) -> None:
    assert events(line) == [{"level": "INFO", "text": line}]


@pytest.mark.parametrize(
    ("data", "level"),
    [
        ({"event": "declined", "level": "warning", "timestamp": 1, "process": 7}, "WARNING"),
        ({"message": "declined", "levelname": "ERROR", "exc_info": "Traceback"}, "ERROR"),
        ({"severity": "CRITICAL"}, "ERROR"),
        ({"log.level": "debug"}, "DEBUG"),
        ({"log": {"level": "error"}}, "ERROR"),
        ({"record": {"level": {"name": "WARNING", "no": 30}}}, "WARNING"),
        ({"record": {"level": {"name": "AUDIT", "no": 40}}}, "ERROR"),
        ({"severity": "EMERGENCY"}, "ERROR"),
        ({"severity": "ALERT"}, "ERROR"),
        ({"severity": "NOTICE"}, "INFO"),
        ({"severity": 400}, "WARNING"),
        ({"level": 500}, "INFO"),
        ({"log": "error", "record": {"level": "error"}}, "INFO"),
        ({"level": 40}, "ERROR"),
        ({"level": 3, "levelname": "Warn"}, "WARNING"),
        ({"level": "loud"}, "INFO"),
        ({"level": ["error"], "text": "other", "exception": "other"}, "INFO"),
        ({}, "INFO"),
    ],
)
def test_json_object_gives_its_level_and_is_parsed(events: Events, data: Any, level: str) -> None:
    line = f" {json.dumps(data)}\r"
    assert events(line) == [{"level": level, "text": line, "data": data}]


@pytest.mark.parametrize(
    ("level", "data", "expected"),
    [
        (logging.INFO, {"severity": "ERROR"}, "ERROR"),
        (logging.ERROR, {"level": "info"}, "ERROR"),
        (logging.DEBUG, {"order": 7}, "DEBUG"),
    ],
)
def test_json_in_a_record_can_only_raise_its_level(
    events: Events, level: int, data: Any, expected: str
) -> None:
    (event,) = events(*encode_record(MARKER, Output(json.dumps(data), level)))
    assert (event["level"], event["data"]) == (expected, data)


def test_batch_of_json_lines_keeps_its_errors(events):
    batch = [{"level": "error", "order": 7}, {"level": "debug"}]
    record = Output("\n".join(map(json.dumps, batch)), logging.DEBUG)
    found = events(*encode_record(MARKER, record))
    assert [(each["level"], each["data"]) for each in found] == [
        ("ERROR", batch[0]),
        ("DEBUG", batch[1]),
    ]


@pytest.mark.parametrize(
    "text", [json.dumps({"order": {}}, indent=2), '{"order": 7}\nwas declined']
)
def test_other_records_with_several_lines_are_one_event(events, text):
    (event,) = events(*encode_record(MARKER, Output(text, logging.INFO)))
    assert event["text"] == text


def test_values_that_strict_parsers_reject_become_strings(events: Events) -> None:
    (event,) = events(r'{"a": [NaN, -Infinity, 1e999, 0.5], "\ud800": "\udfff \ud83d\ude00"}')
    assert event["data"] == {"a": ["NaN", "-Infinity", "Infinity", 0.5], r"\ud800": r"\udfff 😀"}
    (event,) = events(*encode_record(MARKER, Output("\udc80", 40, "\udc81")))
    assert (event["text"], event["exception"]) == (r"\udc80", r"\udc81")


@pytest.mark.parametrize("depth", [DATA_DEPTH_MAX, DATA_DEPTH_MAX + 1])
def test_deeply_nested_object_keeps_only_its_level(events: Events, depth: int) -> None:
    (event,) = events('{"level": "error", "a": ' + "[" * (depth - 1) + "]" * (depth - 1) + "}")
    assert (event["level"], "data" in event) == ("ERROR", depth == DATA_DEPTH_MAX)


def test_record_after_an_unfinished_line_is_a_separate_event(events: Events) -> None:
    (frame,) = encode_record(MARKER, Output("two\nlines", logging.CRITICAL, "Traceback"))
    assert events(f"50%...{frame}") == [
        {"level": "INFO", "text": "50%..."},
        {"level": "ERROR", "text": "two\nlines", "exception": "Traceback"},
    ]


def test_long_record_is_split_without_losing_its_level(events: Events) -> None:
    record = Output("😀" * 30_000, logging.WARNING + 5, "x" * 300_000)
    frames = list(encode_record(MARKER, record))
    assert max(map(len, frames)) <= FRAME_BYTES_MAX
    found = events(*frames)
    assert {event["level"] for event in found} == {"WARNING"}
    assert "".join(event["text"] for event in found) == record.text
    assert "".join(event.get("exception", "") for event in found) == record.exception
