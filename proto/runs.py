"""What the server and perdure's SDK tell each other about the runs of an invocation.

An invocation has more than one run if its handler continues as new, or if it is rerun. The server
sends a ``Run`` in the Start message, and the SDK may add an ``Ending`` to its Output. Both are
MessagePack arrays that only grow.
"""

from typing import Annotated

import msgspec

ENDING_TAG = b"\xc2\x3e"
"""The first bytes of an Output that has an ``Ending``, which is its field 1000."""

_Number = Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]


class Retained(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A part of the journal that an earlier run recorded, and the identity that this run had.

    The part ends with command number ``last_command``. The Input is number 0. ``invocation`` is the
    id in the part's awakeables, if it isn't that of the current invocation.
    """

    last_command: int
    seed: int
    last_awakeable: int
    invocation: bytes = b""


class Run(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The identity of a run that is not an invocation's first.

    - ``number``: how many runs came before it.
    - ``last_awakeable``: its own awakeables have higher numbers.
    - ``retained``: the parts of its journal that earlier runs recorded, in order.
    - ``declared_input``: the declaration with which its input was encoded, if that is known.
    - ``origin``: in a rerun, the invocation that the first rerun was made from.
    - ``continued_lsn``: the record with which the invocation last continued as new.
    - ``earlier_cancels``: for each cancel signal that a rerun has retained, the last command that
      may depend on it. If the handler gets that far without the signal, it ignores it.
    - ``origin_lsn``: the accepted LSN of the run of ``origin`` that was rerun first.
    """

    number: int
    seed: int
    last_awakeable: int = 0
    retained: tuple[Retained, ...] = ()
    declared_input: str | None = None
    origin: bytes = b""
    continued_lsn: int = 0
    earlier_cancels: tuple[int, ...] = ()
    origin_lsn: int = 0


class Continuation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Asks for another run, whose input is the value of the Output.

    ``signals`` and ``cancels`` count the named signals and the cancellations that the handler has
    received. All others carry over.
    """

    declared_input: str
    last_awakeable: _Number = 0
    signals: dict[str, _Number] = {}
    cancels: _Number = 0


class Ending(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How a run ended, beyond its result.

    ``undone`` has two command numbers for each saga that ran compensations: the first command of
    its block, and the first compensation.
    """

    continuation: Continuation | None = None
    undone: tuple[tuple[_Number, _Number], ...] = ()


encode = msgspec.msgpack.encode


def decode_run(content: bytes) -> Run:
    return msgspec.msgpack.decode(content, type=Run)


def decode_ending(content: bytes) -> Ending | None:
    """Returns the ``Ending`` that a service has sent, or None if it is malformed."""
    try:
        return msgspec.msgpack.decode(content, type=Ending)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
