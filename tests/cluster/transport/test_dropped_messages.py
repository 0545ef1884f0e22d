"""One-way messages that have no effect are counted and logged, with the reason."""

from collections import Counter
from functools import cache

import pytest
from tests.cluster.transport.diagnostics import Blob, Count, Echo, Text
from tests.cluster.transport.fabric_harness import FabricHarness, Member, on_sim, peer, until

from perdure.cluster.protocol import message_codec
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.transport.interface import Respond
from perdure.core import limits
from perdure.core.errors import Unreachable

ONE, TWO = NodeId(1), NodeId(2)


@pytest.fixture(autouse=True)
def _debug_events(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG", logger="perdure")


def dropped(member: Member, caplog: pytest.LogCaptureFixture) -> list[tuple[str, str]]:
    """Returns classes and reasons of dropped messages, which the log and the counts agree on."""
    fields = [
        record.__dict__["fields"]
        for record in caplog.records
        if record.getMessage() == "fabric.message.dropped"
    ]
    assert member.fabric.statistics().dropped == Counter(each["reason"] for each in fields)
    return [(each["kind"], each["reason"]) for each in fields]


def test_without_a_session(caplog: pytest.LogCaptureFixture) -> None:
    async def check(harness: FabricHarness) -> None:
        one = await harness.start(peer(1))
        assert not one.fabric.send(TWO, Text("to a node that isn't there"))
        assert dropped(one, caplog) == [("Text", "no_session")]

    on_sim(check)


def test_queued_at_the_end_of_the_session(caplog: pytest.LogCaptureFixture) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()
        assert one.fabric.send(TWO, Text("written at the end of this turn"))
        assert one.fabric.send(TWO, Blob(bytes(3 * limits.FABRIC_CHUNK_BYTES_MAX)))
        responses: list[object] = []
        one.fabric.call(TWO, Echo("not one-way: its caller is informed"), 5, responses.append)
        one.fabric.set_directory({})
        assert dropped(one, caplog) == [("Text", "session_ended"), ("Blob", "session_ended")]
        await until(lambda: responses)
        assert isinstance(responses[0], Unreachable)
        assert two.received == []

    on_sim(check)


@pytest.mark.parametrize("to", [ONE, TWO])
def test_without_a_handler(to: NodeId, caplog: pytest.LogCaptureFixture) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()
        receiver = one if to == ONE else two
        assert one.fabric.send(to, Count(1, 1))
        await until(lambda: receiver.fabric.statistics().dropped)
        assert dropped(receiver, caplog) == [("Count", "not_handled")]

    on_sim(check)


def test_a_starting_node_is_not_mistaken_for_an_older_release(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Both nodes share this process, so the receiver can't really lack the sender's imports.
    message_codec._readers.cache_clear()
    readers = dict(message_codec._readers())
    for kind in (Count, Echo):
        del readers[message_codec._field_of(kind)[0]]
    monkeypatch.setattr(message_codec, "_readers", cache(lambda: readers))

    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()
        assert one.fabric.send(TWO, Count(1, 1))
        with pytest.raises(Unreachable, match="not served"):
            await one.fabric.request(TWO, Echo("too early"), 5)
        assert dropped(two, caplog) == [("Message", "not_handled")]
        assert "fabric.message.unreadable" not in caplog.messages

    on_sim(check)


def test_sent_back_after_the_end_of_the_session(caplog: pytest.LogCaptureFixture) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()
        responders: list[Respond] = []
        two.fabric.serve(Count, lambda _, count, respond: responders.append(respond))
        one.fabric.send(TWO, Count(1, 1))
        await until(lambda: responders)
        one.fabric.set_directory({})
        await until(lambda: two.fabric.statistics().sessions_in == 0)
        responders[0](Text("too late"))
        assert dropped(two, caplog) == [("Text", "session_ended")]

    on_sim(check)
