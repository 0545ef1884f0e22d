"""JSON output is safe to show on a terminal."""

import json

import pytest

from perdure.access.audit import AuditedRequest, Event, Head, seal
from perdure.cli.invocations.streams import _Printer
from perdure.cli.output import emit_json

TEXT = "Zoë 東京\x1b\x7f\\\x9b\u202e\u2028\U000e0041"


@pytest.mark.parametrize("text", [TEXT, f"{TEXT}\udc80"], ids=["controls", "surrogate"])
def test_only_unprintable_characters_are_escaped(capsys, text):
    emit_json({text: [text]})
    output = capsys.readouterr().out
    assert output.replace("\n", "").isprintable() and "Zoë 東京" in output
    assert json.loads(output) == {text: [text]}


@pytest.mark.parametrize("data", [[TEXT], TEXT], ids=["messages", "text"])
def test_streams_are_escaped(capsys, data):
    _Printer(is_json=True).print(json.dumps(data, ensure_ascii=False))
    output = capsys.readouterr().out
    assert output.strip().isprintable() and json.loads(output) == TEXT


def test_audit_lines_are_escaped():
    audited = AuditedRequest(caller="", source="", operation="modify_state", subject=TEXT)
    line = seal(Event(at_ms=0, audited=audited), "node-1", Head()).line.decode()
    assert line.isprintable() and json.loads(line)["on"] == TEXT
