"""Server-sent events: what goes in comes out, whatever it contains."""

import base64
import json
import random

import pytest

from perdure.core.entropy import SystemEntropy
from perdure.engine.tables.streams import JSON, StreamRewrite
from perdure.node.ingress.event_stream import next_cursor, to_events
from perdure.node.streams.requests import StreamResponse

AT = StreamRewrite(1_700_000_000_000_000, 7)
MINUTE_MS = 60_000


def parse(events: bytes) -> list[dict[str, str]]:
    """Reads events as a browser does."""
    found: list[dict[str, str]] = []
    event: dict[str, str] = {}
    for line in events.decode().replace("\r\n", "\n").replace("\r", "\n").split("\n"):
        name, _, value = line.partition(":")
        value = value.removeprefix(" ")
        if not line:
            if "data" in event:
                found.append(event)
            event = {}
        elif name == "data" and "data" in event:
            event["data"] += f"\n{value}"
        else:
            event[name] = value
    return found


@pytest.mark.parametrize("seed", range(100))
def test_text_can_contain_anything(seed: int) -> None:
    chance = random.Random(seed)
    pieces = ["a", " ", "\n", "\r", "\r\n", ":", "data:", "event: control", "\n\n", "é", "id:5"]
    text = "".join(chance.choices(pieces, k=chance.randint(1, 12)))
    data, control = parse(
        to_events(StreamResponse(0, "text/plain", AT, payload=text.encode()), "5")
    )
    assert data["data"] == text.replace("\r\n", "\n").replace("\r", "\n")
    assert (data["event"], control["event"]) == ("data", "control")
    assert data["id"] == json.loads(control["data"])["streamNextOffset"]


def test_messages_come_as_an_array() -> None:
    answer = StreamResponse(0, JSON, AT, payload=b'{"a":\n1},2.0', is_end=True)
    data, control = parse(to_events(answer, "5"))
    assert json.loads(data["data"]) == [{"a": 1}, 2.0]
    assert json.loads(control["data"])["upToDate"] is True


def test_other_content_is_encoded() -> None:
    content = bytes(range(256))
    data, _ = parse(to_events(StreamResponse(0, "image/png", AT, payload=content), "5"))
    assert base64.b64decode(data["data"]) == content


def test_reader_goes_back_before_it_gets_new_text() -> None:
    answer = StreamResponse(0, JSON, AT, payload=b"3", rewound=2, is_closed=True, outcome="failed")
    rewind, data, control = parse(to_events(answer, "5"))
    assert (rewind["event"], rewind["data"]) == ("rewind", "2")
    assert rewind["id"].endswith("_0000000000000002")
    assert data["data"] == "[3]"
    assert json.loads(control["data"]) == {
        "streamNextOffset": data["id"],
        "streamClosed": True,
        "status": "failed",
    }


def test_cursors_only_grow() -> None:
    entropy = SystemEntropy()
    now_ms = 1_800_000_000_000
    first = next_cursor(now_ms, "", entropy)
    for known in (first, str(int(first) + 500)):
        assert int(next_cursor(now_ms, known, entropy)) > int(known)
    assert int(next_cursor(now_ms + MINUTE_MS, first, entropy)) == int(first) + 3
    assert next_cursor(now_ms, "nonsense", entropy) == next_cursor(now_ms, "²", entropy) == first
