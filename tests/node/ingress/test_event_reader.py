"""Readers of events when the leader of their stream changes."""

import asyncio

from tests.support.polling import until

from perdure.core.errors import OutcomeUnknown
from perdure.engine.commands.stream_commands import StreamResult
from perdure.engine.tables.streams import StreamRewrite
from perdure.node.ingress.event_reader import EventReader
from perdure.node.streams.requests import Read, StreamResponse


class Client:
    """The connection of a reader."""

    is_finished = False
    is_writable = True

    def __init__(self) -> None:
        self.got = b""

    def write(self, data: bytes) -> None:
        self.got += data

    def end(self) -> None:
        self.is_finished = True


class Leaders:
    """Has a text of one letter for each position. ``is_here``: this node leads the stream."""

    has_other_leaders = True

    def __init__(self) -> None:
        self.is_here = True
        self.following = []

    def text_after(self, request):
        end = request.at.position + 1
        text = b"%c" % (96 + end)
        return StreamResponse(
            StreamResult.DONE, "text/plain", StreamRewrite(1, end), is_end=True, payload=text
        )

    def follow(self, request, take):
        if not self.is_here:
            return None
        self.following.append(take)
        return lambda: self.following.remove(take)

    def submit(self, request, respond):
        self.is_here = True  # since a moment ago, so the answer comes at once
        respond(self.text_after(request))
        return lambda: None


def test_reader_goes_on_with_the_next_leader() -> None:
    async def scenario() -> None:
        leaders, client = Leaders(), Client()
        reader = EventReader(leaders, client, Read("chat", None, 99), "", lambda _: None)
        first = Read("chat", StreamRewrite(1, 0), 99)
        reader.start(leaders.text_after(first))
        (take,) = leaders.following
        leaders.following.clear()
        leaders.is_here = False
        take(OutcomeUnknown("this node stopped leading the partition"))
        await until(lambda: bool(leaders.following))
        assert not client.is_finished
        assert (client.got.count(b"data:a"), client.got.count(b"data:b")) == (1, 1)
        reader.finish()
        assert not leaders.following

    asyncio.run(scenario())


def test_readers_that_share_an_answer_keep_their_cursors() -> None:
    async def scenario() -> None:
        leaders, clients = Leaders(), [Client() for _ in range(3)]
        for client, cursor in zip(clients, ("7", "7", "8"), strict=True):
            reader = EventReader(leaders, client, Read("chat", None, 99), cursor, lambda _: None)
            reader.start(leaders.text_after(Read("chat", StreamRewrite(1, 0), 99)))
            client.got = b""
        answer = leaders.text_after(Read("chat", StreamRewrite(1, 1), 99))
        for take in leaders.following:
            take(answer)
        first, second, third = (client.got for client in clients)
        assert first == second != third
        assert [client.got.count(b"data:b") for client in clients] == [1, 1, 1]
        assert b'"streamCursor":"8"' in third

    asyncio.run(scenario())
