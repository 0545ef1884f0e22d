"""A state machine with a timer: ``perdure dev examples/python/door.py``.

curl localhost:8080/Door/front/do --json '"open"'
curl -X POST localhost:8080/Door/front/look
"""

from typing import Literal

from perdure import Object, State, TerminalError, handler, state, step

Move = Literal["open", "close", "lock", "unlock"]
Position = Literal["open", "closed", "locked"]

MOVES: dict[tuple[Position, Move], Position] = {
    ("closed", "open"): "open",
    ("open", "close"): "closed",
    ("closed", "lock"): "locked",
    ("locked", "unlock"): "closed",
}
ALARM_S = 60


@step
async def ring(door: str) -> None:
    print(f"the {door} door is still open")


class Door(Object):
    """A door. Its transitions run one at a time, so no update is lost."""

    position: State[Position] = state("closed")
    moves = state(0)

    @handler
    async def do(self, move: Move) -> Position:
        after = MOVES.get((self.position, move))
        if after is None:
            raise TerminalError(f"{move} is impossible: the door is {self.position}", code=409)
        self.position = after
        self.moves += 1
        if after == "open":
            self.check.using(delay=ALARM_S).send(self.moves)
        return after

    @handler
    async def check(self, moves: int) -> None:
        """Sounds the alarm unless the door has moved since the timer was set."""
        if self.moves == moves:
            await ring(self.key)

    @handler(shared=True)
    async def look(self) -> Position:
        """Returns immediately, even while another handler is running."""
        return self.position
