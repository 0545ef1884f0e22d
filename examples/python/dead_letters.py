"""A dead-letter queue that stores failed calls, so that an operator can retry them.

    perdure dev examples/python/dead_letters.py
    perdure hooks create dead-letters --on failed --for 'Mails/*' --include input \\
        --to service://DeadLetters/mails/take
    curl localhost:8080/Mails/deliver --json '"nobody"'
    curl localhost:8080/DeadLetters/mails/show
    curl localhost:8080/DeadLetters/mails/retry

The hook calls ``take`` exactly once for each failure, even if everything crashes.
"""

import json
from typing import Any

from perdure import Object, Service, TerminalError, handler, state, step

known = {"ada"}
mails = Service("Mails")


@step
async def hand_over(receiver: str) -> str:
    """A real application would call its mail server here."""
    if receiver not in known:
        raise TerminalError(f"{receiver} has no mailbox", code=404)
    return f"delivered to {receiver}"


@mails.handler
async def deliver(receiver: str) -> str:
    return await hand_over(receiver)


class DeadLetters(Object):
    letters = state(factory=list[dict[str, str]])

    @handler
    async def take(self, event: dict[str, Any]) -> None:
        """Receives a CloudEvent whose ``input`` is the failed handler's input, as text."""
        data = event["data"]
        letter = {"input": data["input"], "reason": data["failure"]["message"]}
        self.letters = [*self.letters, letter]

    @handler
    async def show(self) -> list[dict[str, str]]:
        return self.letters

    @handler
    async def retry(self) -> int:
        """Resends all dead letters. Any that fail again return to the queue."""
        letters, self.letters = self.letters, []
        for letter in letters:
            deliver.send(json.loads(letter["input"]))
        return len(letters)
