"""A linearizability checker for registers with compare-and-set.

A history is a list of operations, each with the times of its call and response. It is linearizable
if each operation can take effect at one moment between the two, so that all responses are those of
a register that does one operation at a time. An operation without a response may take effect at any
time after its call, or never. Registers are independent, so each is checked alone, with the search
of Wing and Gong and a set of visited states.
"""

from collections.abc import Sequence
from dataclasses import dataclass

NEVER = float("inf")


@dataclass(frozen=True, slots=True)
class Found:
    """Response to a get: version and value, or None."""

    register: tuple[int, bytes] | None


@dataclass(frozen=True, slots=True)
class Wrote:
    """Response to a successful cas."""

    version: int


@dataclass(frozen=True, slots=True)
class Lost:
    """Response to a cas that failed because the register had this version."""

    version: int | None


Response = Found | Wrote | Lost | None


@dataclass(slots=True)
class Operation:
    """A get (``value`` is None) or a cas. ``response``: None while unknown."""

    key: str
    called_at: float
    expected: int | None = None
    value: bytes | None = None
    responded_at: float = NEVER
    response: Response = None


_State = tuple[int, bytes] | None


def find_violation(history: Sequence[Operation]) -> str | None:
    """Returns the first register with a history that isn't linearizable, and that history."""
    for key in sorted({operation.key for operation in history}):
        # A get without a response has no effect.
        of_key = [
            at
            for at in history
            if at.key == key and (at.response is not None or at.value is not None)
        ]
        of_key.sort(key=lambda operation: operation.called_at)
        if not _is_linearizable(of_key):
            listed = "\n".join(str(operation) for operation in of_key)
            return f"register {key} is not linearizable:\n{listed}"
    return None


def _is_linearizable(history: list[Operation]) -> bool:
    completed = 0
    for position, operation in enumerate(history):
        if operation.response is not None:
            completed |= 1 << position
    stack: list[tuple[int, _State]] = [(0, None)]
    seen: set[tuple[int, _State]] = set(stack)
    while stack:
        done, state = stack.pop()
        if done & completed == completed:
            return True
        for position in _candidates(history, done):
            following = _step(history[position], state)
            if isinstance(following, _Impossible):
                continue
            node = (done | 1 << position, following)
            if node not in seen:
                seen.add(node)
                stack.append(node)
    return False


class _Impossible:
    pass


_IMPOSSIBLE = _Impossible()


def _candidates(history: list[Operation], done: int) -> list[int]:
    """Returns the operations that can come next: those called before the first response."""
    first_response = NEVER
    found: list[int] = []
    for position, operation in enumerate(history):
        if operation.called_at > first_response:
            break
        if not done >> position & 1:
            found.append(position)
            first_response = min(first_response, operation.responded_at)
    return [position for position in found if history[position].called_at <= first_response]


def _step(operation: Operation, state: _State) -> _State | _Impossible:
    """Returns the register after the operation, if its response is possible."""
    version = state[0] if state is not None else None
    if operation.value is None:
        fits = isinstance(operation.response, Found) and operation.response.register == state
        return state if fits else _IMPOSSIBLE
    if version != operation.expected:
        fits = operation.response is None or operation.response == Lost(version)
        # An operation with neither effect nor response needs no place in the order.
        return state if fits and operation.response is not None else _IMPOSSIBLE
    written = (version or 0) + 1
    fits = operation.response is None or operation.response == Wrote(written)
    return (written, operation.value) if fits else _IMPOSSIBLE
