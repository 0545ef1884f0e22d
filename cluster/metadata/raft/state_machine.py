"""The replicated state machine: the registers, and the outcomes of recent requests.

``apply`` is deterministic and never raises, so all members reject an invalid entry in the same way.

Requests are deduplicated by client id and request number, and a retry receives the original
outcome. Only recent outcomes are retained, so each request also carries ``since``, a lower bound on
the number of entries applied before it was first sent. If its outcome might have been evicted, the
request fails with ``Expired`` rather than risk running twice.

A register map can be stopped permanently, and its final state becomes the initial state of the next
quorum. A stopped map still returns the outcomes of retried requests, and responds to new ones with
``Moved``.
"""

from collections import deque
from collections.abc import Iterable

import msgspec

from perdure.cluster.metadata.register_store import Versioned

# The number of outcomes retained for deduplication.
METADATA_OUTCOMES_KEPT = 4_096


class Cas(msgspec.Struct, frozen=True, tag=1, array_like=True):
    """A compare-and-set command: writes ``value`` if the register is at version ``expected``.

    ``expected`` is None if the register must not exist yet.
    """

    client: int
    number: int
    since: int
    key: str
    expected: int | None
    value: bytes


class Barrier(msgspec.Struct, frozen=True, tag=2, array_like=True):
    """A no-op command that makes reads linearizable.

    Once a member has applied the barrier, it has also applied every entry committed earlier.
    """

    client: int
    number: int


class Import(msgspec.Struct, frozen=True, tag=3, array_like=True):
    """A command that loads ``(key, version, value)`` rows into an empty ``RegisterMap``."""

    client: int
    number: int
    since: int
    registers: list[tuple[str, int, bytes]]


class Stop(msgspec.Struct, frozen=True, tag=4, array_like=True):
    """A command that permanently freezes the registers, so that a new quorum can take over.

    It only takes effect if the register ``key`` is still at ``version``.
    """

    client: int
    number: int
    key: str
    version: int


Command = Cas | Barrier | Import | Stop


class Written(msgspec.Struct, frozen=True, tag=1, array_like=True):
    """The outcome of a successful ``Cas`` or ``Import`` command.

    ``version`` is the register's new version or, for an import, the number of registers.
    """

    version: int


class Conflicting(msgspec.Struct, frozen=True, tag=2, array_like=True):
    """The outcome of a ``Cas`` or ``Stop`` command whose expected version didn't match.

    ``version`` is the register's current version, or None if the register doesn't exist.
    """

    version: int | None


class Passed(msgspec.Struct, frozen=True, tag=3, array_like=True):
    """The outcome of a successful ``Barrier`` or ``Stop`` command."""


class Expired(msgspec.Struct, frozen=True, tag=4, array_like=True):
    """The request is too old to be deduplicated. An earlier attempt may have been executed."""


class CommandRejected(msgspec.Struct, frozen=True, tag=5, array_like=True):
    """The command is invalid, or not possible in the current state."""

    reason: str


class Moved(msgspec.Struct, frozen=True, tag=6, array_like=True):
    """The request wasn't executed because this quorum has stopped. Retry it on the next one."""


Outcome = Written | Conflicting | Passed | Expired | CommandRejected | Moved


class Applied(msgspec.Struct, frozen=True, array_like=True):
    """The outcome of a command, with the client id and request number that identify it.

    pysyncobj can report another command's outcome, so callers must check both fields.
    """

    client: int
    number: int
    outcome: Outcome


class _Encoded(msgspec.Struct, frozen=True, array_like=True):
    applied_count: int
    dropped_count: int
    registers: list[tuple[str, int, bytes]]
    outcomes: list[tuple[int, Applied]]
    is_stopped: bool = False


_command_decoder = msgspec.msgpack.Decoder(Command)
_state_decoder = msgspec.msgpack.Decoder(_Encoded)
_encoder = msgspec.msgpack.Encoder()


def encode_command(command: Command) -> bytes:
    return _encoder.encode(command)


def encode_registers(registers: dict[str, Versioned]) -> bytes:
    """Encodes ``registers`` as the initial state of a new quorum."""
    rows = sorted((key, at.version, at.value) for key, at in registers.items())
    return _encoder.encode(_Encoded(0, 0, rows, []))


class RegisterMap:
    """The Raft state machine. Holds the registers, and recent outcomes for deduplication."""

    def __init__(self) -> None:
        self._changed: set[str] = set()
        self.is_stopped = False
        self.registers: dict[str, Versioned] = {}
        self.applied_count = 0
        self.bytes_held = 0  # the total size of all keys and values
        self._dropped_count = 0  # the applied count of the most recently evicted outcome
        self._outcomes: dict[tuple[int, int], Applied] = {}
        self._order: deque[tuple[int, tuple[int, int]]] = deque()

    def apply(self, blob: bytes) -> Applied:
        """Executes the encoded command from a committed log entry, and returns its outcome.

        This is deterministic and never raises: an invalid command results in ``CommandRejected``.
        """
        # The final state must be identical on all members, however many later entries they apply.
        if not self.is_stopped:
            self.applied_count += 1
        try:
            command = _command_decoder.decode(blob)
            return (
                self._respond_when_stopped(command) if self.is_stopped else self._execute(command)
            )
        except Exception as error:  # bulkhead: an exception would stop all members
            return Applied(0, 0, CommandRejected(type(error).__name__))

    def encode(self) -> bytes:
        """Encodes the entire state. Equal states produce identical bytes."""
        registers = sorted((key, at.version, at.value) for key, at in self.registers.items())
        outcomes = [(count, self._outcomes[request]) for count, request in self._order]
        return _encoder.encode(
            _Encoded(self.applied_count, self._dropped_count, registers, outcomes, self.is_stopped)
        )

    def load(self, content: bytes) -> None:
        """Restores the state from ``content``, and records which keys changed.

        Raises:
            msgspec.MsgspecError: The content is invalid. The state is left unchanged.
        """
        encoded = _state_decoder.decode(content)
        before = self.registers
        self.registers = _registers(encoded.registers)
        self.bytes_held = _bytes_of(self.registers)
        self.applied_count = encoded.applied_count
        self._dropped_count = encoded.dropped_count
        self.is_stopped = encoded.is_stopped
        self._order = deque((count, (at.client, at.number)) for count, at in encoded.outcomes)
        self._outcomes = {(at.client, at.number): at for _, at in encoded.outcomes}
        self._changed.update(
            key for key, register in self.registers.items() if before.get(key) != register
        )

    def begin(self, content: bytes) -> None:
        """Loads the final state of the previous quorum, and resumes accepting requests."""
        self.load(content)
        self.is_stopped = False

    def take_changed(self) -> list[str]:
        """Returns the keys that were written since the last call, sorted."""
        taken = sorted(self._changed)
        self._changed.clear()
        return taken

    def _execute(self, command: Command) -> Applied:
        if isinstance(command, Barrier):
            return Applied(command.client, command.number, Passed())
        request = (command.client, command.number)
        if isinstance(command, Stop):
            return Applied(*request, self._stop(command))
        known = self._outcomes.get(request)
        if known is not None:
            return known
        if command.since < self._dropped_count:
            return Applied(*request, Expired())
        outcome = self._write(command) if isinstance(command, Cas) else self._import(command)
        applied = Applied(*request, outcome)
        self._outcomes[request] = applied
        self._order.append((self.applied_count, request))
        while len(self._order) > METADATA_OUTCOMES_KEPT:
            self._dropped_count, oldest = self._order.popleft()
            del self._outcomes[oldest]
        return applied

    def _respond_when_stopped(self, command: Command) -> Applied:
        request = (command.client, command.number)
        if isinstance(command, Stop):
            return Applied(*request, Passed())
        return self._outcomes.get(request) or Applied(*request, Moved())

    def _stop(self, command: Stop) -> Outcome:
        known = self.registers.get(command.key)
        version = known.version if known is not None else None
        if version != command.version:
            return Conflicting(version)
        self.is_stopped = True
        # Wake the watchers, so that nodes find out about the move.
        self._changed.add(command.key)
        return Passed()

    def _write(self, command: Cas) -> Outcome:
        known = self.registers.get(command.key)
        version = known.version if known is not None else None
        if version != command.expected:
            return Conflicting(version)
        self.bytes_held += len(command.value) - len(known.value if known is not None else b"")
        self.bytes_held += len(command.key) if known is None else 0
        self.registers[command.key] = Versioned((version or 0) + 1, command.value)
        self._changed.add(command.key)
        return Written((version or 0) + 1)

    def _import(self, command: Import) -> Outcome:
        # The reasons are part of the replicated state: members of all versions must agree on them.
        if self.registers:
            return CommandRejected("only an empty map takes an import")
        if len({key for key, _, _ in command.registers}) != len(command.registers):
            return CommandRejected("a key is imported twice")
        if any(version < 1 for _, version, _ in command.registers):
            return CommandRejected("versions start at 1")
        self.registers.update(_registers(command.registers))
        self.bytes_held = _bytes_of(self.registers)
        self._changed.update(self.registers)
        return Written(len(command.registers))


def _registers(rows: Iterable[tuple[str, int, bytes]]) -> dict[str, Versioned]:
    return {key: Versioned(version, value) for key, version, value in rows}


def _bytes_of(registers: dict[str, Versioned]) -> int:
    return sum(len(key) + len(at.value) for key, at in registers.items())
