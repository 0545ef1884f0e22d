"""``run.journal`` names what the handler did in the words with which it was written."""

from perdure import (
    Object,
    Service,
    Workflow,
    awakeable,
    handler,
    mapping,
    promise,
    reject,
    resolve,
    signal,
    state,
    stream,
)
from perdure.testing import Durable

desk = Service("WordyDesk", elsewhere=True)


@desk.handler
async def wait_paid() -> int:
    return await signal("paid", int)


class Shelf(Object, elsewhere=True):
    left = state(10)
    parts = mapping(int)

    @handler
    async def tidy(self, answer_id: str) -> None:
        self.left -= 1
        self.parts["wheel"] = 3
        await self.parts.get("door")
        await self.parts.keys()
        del self.left
        self.parts.delete_object_state()
        sent = await wait_paid.send()
        await sent.signal("paid", 3)
        await sent.result()
        await wait_paid.send().cancel()
        resolve(answer_id, "!")
        reject(answer_id, "too late")


class Leave(Workflow, elsewhere=True):
    approved = promise(bool)

    @handler
    async def run(self) -> bool:
        await self.approved.peek()
        await stream("asked")
        return await self.approved

    @handler(shared=True)
    async def refuse(self) -> None:
        await self.approved.reject("no")


def test_journal_has_the_words_of_a_workflow(durable: Durable) -> None:
    run = durable.start(Leave("ada").run)
    refusal = durable.run(Leave("ada").refuse)
    assert run.journal == ["peek approved", "stream", "promise approved"]
    assert refusal.journal == ["reject approved"]


def test_long_journal_is_complete(durable: Durable) -> None:
    class Bin(Object, elsewhere=True):
        parts = mapping(int)

        @handler
        async def fill(self) -> None:
            for number in range(1_100):
                self.parts[str(number)] = number
            self.parts.delete_object_state()

    expected = [f"set parts/{number}" for number in range(1_100)]
    assert durable.run(Bin("tea").fill).journal == [*expected, "clear"]


def test_journal_has_the_words_of_an_object(durable: Durable) -> None:
    answers = list[str]()

    @desk.handler
    async def listen() -> str:
        answer = awakeable(str)
        answers.append(answer.id)
        return await answer

    durable.serve(desk, Shelf)
    listener = durable.start(listen)
    run = durable.run(Shelf("tea").tidy, answers[0])
    assert (run.result, listener.result) == (None, "!")
    assert run.journal == [
        "get left",
        "set left",
        "set parts/wheel",
        "get parts/door",
        "keys",
        "del left",
        "clear",
        "send WordyDesk/wait_paid",
        "signal paid",
        "result",
        "send WordyDesk/wait_paid",
        "cancel",
        "resolve awakeable",
        "reject awakeable",
    ]
