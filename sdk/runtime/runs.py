"""Runtime support for reruns and ``continue_as_new``, each of which starts a new *run*.

Every run has its own random seed and awakeable IDs. A rerun may begin by replaying an earlier run's
commands. During that replay, the earlier run's seed and IDs are used, so the handler sees the same
values as before. Afterwards, the rerun switches to its own seed and IDs.
"""

from collections import Counter
from typing import TYPE_CHECKING

from perdure.sdk.protocol.commands import CANCEL_SIGNAL

if TYPE_CHECKING:
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt


class ContinueAsNew(BaseException):
    """Raised by ``continue_as_new`` to unwind the handler. ``content`` is the next run's input."""

    def __init__(self, content: bytes) -> None:
        self.content = content


def find_continuation(error: BaseException | None) -> ContinueAsNew | None:
    """Returns ``error`` if it is a ``ContinueAsNew``, and otherwise None.

    Exception groups, such as a ``TaskGroup``'s, are unwrapped first if they hold a single error.
    """
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error if isinstance(error, ContinueAsNew) else None


def enter_part(invocation: "HandlerAttempt") -> None:
    """Sets the random seed and awakeable IDs for the next part of the journal.

    A *part* is a series of commands retained from one earlier run, and uses that run's seed and
    IDs. This function schedules itself to be called again when the part ends. After the last part,
    the current run's seed and IDs apply.
    """
    journal, run = invocation.journal, invocation.start.run
    assert run is not None
    ahead = (part for part in run.retained if part.last_command > journal.last_command)
    part = next(ahead, None)
    identity = part or run
    invocation.part_seed = identity.seed
    invocation.part_id = part.invocation if part is not None else b""
    for purpose, generator in invocation.rngs.items():  # reseed in place: the handler may hold them
        generator.seed(f"{identity.seed} {purpose}")
    journal.last_signal = max(journal.last_signal, identity.last_awakeable)
    if part is not None:
        journal.call_after(part.last_command, lambda: enter_part(invocation))


def encode_ending(invocation: "HandlerAttempt", received: Counter[int | str]) -> bytes:
    """Encodes the ``Ending`` message that accompanies the handler's output.

    The message tells the server whether the handler called ``continue_as_new``, and which commands
    a saga has compensated. ``received`` counts the signals consumed by this run, keyed by name or
    number.
    """
    from perdure.proto import runs  # rarely needed

    continuation = None
    if invocation.next_declaration is not None:
        continuation = runs.Continuation(
            invocation.next_declaration,
            invocation.journal.last_signal,
            {name: count for name, count in received.items() if isinstance(name, str)},
            received[CANCEL_SIGNAL],
        )
    return runs.encode(runs.Ending(continuation, invocation.undone))
