"""Text from callers can't put terminal escapes or lines of its own into a log."""

import io
import logging

import pytest

from perdure.core import structured_logging
from perdure.sdk.own_log import log
from perdure.sdk.runtime.failures import log_fault

_TEXTS = ["a\x1b[2J\nforged", "a\rforged", "a\x9b2J", "a\u2028forged"]


def _raise_nested(text: str) -> BaseException:
    inner = ValueError(text)
    inner.add_note(text)
    try:
        raise ExceptionGroup(text, [inner, SyntaxError(text)]) from OSError(text)
    except ExceptionGroup as error:
        return error


def _assert_escaped(output: str) -> None:
    lines = output.split("\n")
    assert all(line.isprintable() for line in lines)
    assert not any(line.lstrip(" |").startswith("forged") for line in lines)


@pytest.mark.parametrize("text", _TEXTS)
def test_failure_of_a_handler_is_escaped_for_any_formatter(text: str) -> None:
    output = io.StringIO()
    log.addHandler(handler := logging.StreamHandler(output))
    try:
        log_fault(f"Shop/{text}/order", _raise_nested(text))
        log.error("%s", ValueError(text))
    finally:
        log.removeHandler(handler)
    assert "Traceback" in output.getvalue()
    _assert_escaped(output.getvalue())


@pytest.mark.parametrize("text", _TEXTS)
@pytest.mark.parametrize("log_format", ["pretty", "compact", "json"])
def test_event_of_a_node_is_escaped(
    text: str,
    log_format: structured_logging.LogFormat,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    root = logging.getLogger(structured_logging.ROOT)
    monkeypatch.setattr(root, "handlers", [])
    monkeypatch.setattr(root, "propagate", root.propagate)
    level = root.level
    structured_logging.configure("error", log_format, colours=False)
    structured_logging.logger("test").error("test.failed", _raise_nested(text), reason=text)
    root.setLevel(level)
    output = capsys.readouterr().err
    assert "test.failed" in output
    _assert_escaped(output)
