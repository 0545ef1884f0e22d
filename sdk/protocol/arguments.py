"""Detects replays in which a step or call would receive the wrong recorded result.

Results are matched to commands by position. Suppose a handler ran ``charge(a)`` and then
``charge(b)``. If a replay reverses the order, each step gets the other's result. This is called a
*mix-up*.

The sign of a mix-up is that arguments have moved from one command to another. Arguments that have
merely changed are harmless: a deploy may have edited a constant.
"""

import json
from hashlib import blake2b
from math import lgamma, log
from typing import NamedTuple, Protocol

import msgspec

from perdure.sdk.protocol import commands
from perdure.sdk.protocol.commands import Command
from perdure.sdk.protocol.fingerprints import FINGERPRINT_BITS

# Fingerprints can collide, so n matches count only if the probability of getting them by chance
# is below this number divided by n². For any length of journal, these add up to less than 1e-4.
_CHANCE_MAX = 3e-5
_INPUT_DIGEST_BYTES = 16

Position = tuple[int, str, object]
"""The number, source location and origin of a command. See ``Journal.add``."""


class ArgumentCodec(Protocol):
    """The payload codec methods that the journal uses to record and compare arguments."""

    def encode_fingerprint(self, content: bytes) -> bytes: ...

    def decode_arguments(self, content: bytes) -> bytes | None:
        """Decodes a fingerprint or a call's input, or returns None if decoding fails."""
        ...


class ArgumentDifference(msgspec.Struct, frozen=True, gc=False):
    """A replayed step or call whose arguments differ from the recorded ones.

    Attributes:
        command: The command's number in the journal.
        description: A readable description, such as ``step "charge"``.
        location: The source location of the step or call.
        is_expected: True if the difference needn't be reported. This applies to inputs that differ
            only in timestamps. It also applies to commands retained by a rerun, because the
            invocation ID may have changed.
    """

    command: int
    description: str
    location: str
    is_expected: bool


class MixUp(NamedTuple):
    """Describes arguments that moved to a different command during a replay.

    They were recorded for command number ``recorded_command``, but now appear in command number
    ``command``.
    """

    description: str
    recorded_command: int
    command: int
    location: str

    def describe(self) -> str:
        """Returns the lines that describe this mix-up in a ``JournalMismatch`` message.

        The caller adds the headline and the advice.
        """
        where = f"   {self.location}" if self.location != "?" else ""
        return (
            f"  recorded #{self.recorded_command}  {self.description}\n"
            f"  now          its arguments have moved to #{self.command}{where}\n"
            "  so results would be mixed up. Is this a loop over a set, or a reordered list?"
        )


class _Group:
    """Detects mix-ups among the calls to one step or handler.

    Arguments are compared by digest. A mix-up is suspected when a replayed digest was recorded for
    a different command. Commands with unchanged arguments are ignored, because an edited constant
    could match one by coincidence.
    """

    def __init__(self, description: str, bits: int) -> None:
        self._description = description
        self._bits = bits
        self._recorded: dict[bytes, int] = {}
        self._replayed: dict[bytes, Position] = {}
        self._moved: set[bytes] = set()
        self._last_recorded = 0  # the number of the last command in `_recorded`

    def add(self, recorded: bytes, now: bytes, position: Position) -> MixUp | None:
        """Records a command's old and new argument digests, and checks for a mix-up.

        ``recorded`` is the digest from the journal, and is empty for a new command. ``now`` is the
        digest in this attempt. Pass empty bytes for an unknown digest. Returns None if no mix-up is
        found.
        """
        if recorded:
            self._recorded.setdefault(recorded, position[0])
            self._last_recorded = position[0]
        if now:
            self._replayed.setdefault(now, position)
        moved = [
            digest
            for digest in (now, recorded)
            if digest in self._recorded and digest in self._replayed
        ]
        self._moved.update(moved)
        if not moved or self._may_be_chance(position[0]):
            return None
        number, location, _ = self._replayed[moved[0]]
        return MixUp(self._description, self._recorded[moved[0]], number, location)

    def _may_be_chance(self, number: int) -> bool:
        """Returns whether hash collisions could explain the matches found so far.

        ``number`` is the current command's position in the journal. If ``m`` collisions are
        expected on average, the probability of seeing ``n`` is at most ``m ** n / n!``.
        """
        # Few commands come right after the last difference, so one match among them is enough.
        if 0 < len(self._recorded) * (number - self._last_recorded) < _CHANCE_MAX * 2**self._bits:
            return False
        expected = len(self._recorded) * len(self._replayed) / 2**self._bits
        matches = len(self._moved)
        return matches * log(expected) - lgamma(matches + 1) > log(_CHANCE_MAX / matches**2)


class ArgumentComparison:
    """Collects the differences between replayed and recorded arguments.

    In a rerun, ``last_retained`` is the number of the last retained command. Differences up to that
    command are expected. For other runs, pass 0.
    """

    def __init__(self, codec: ArgumentCodec | None, last_retained: int) -> None:
        self.differences: list[ArgumentDifference] = []
        self.changed_steps: set[int] = set()  # completion IDs of steps with changed arguments
        self._reported = 0  # the number of differences already reported
        self._codec = codec
        self._last_retained = last_retained
        self._groups: dict[tuple[str, object], _Group] = {}

    def compare(
        self, recorded: Command, now: Command, fingerprint: bytes, position: Position
    ) -> MixUp | None:
        """Compares a replayed command's arguments with the recorded ones.

        ``now`` is the replayed command. Steps are compared by fingerprint, and calls by input and
        host. Any difference is appended to ``self.differences``. Returns a ``MixUp`` if the
        arguments have moved between commands, and otherwise None.
        """
        number, location, origin = position
        is_expected = number <= self._last_retained
        if is_step := commands.is_run(now):
            before = self._read_fingerprint(recorded)
            if before is None or before == fingerprint != b"":
                return None
            digests = before, fingerprint
            self.changed_steps.add(commands.read_completion(recorded))
        else:
            stored = commands.read_input(recorded), commands.read_input(now)
            hosts = commands.read_host(recorded), commands.read_host(now)
            is_same_host = hosts[0] == hosts[1]
            if is_same_host and stored[0] == stored[1]:
                return None
            was, given = self._decode(stored[0]), self._decode(stored[1])
            if is_same_host and was == given is not None:
                return None
            digests = _digest(was, hosts[0]), _digest(given, hosts[1])
            if digests[0] == digests[1] != b"":
                return None
            if is_same_host and was and given and commands.is_same(was, given):
                is_expected = True
        description = commands.describe(now)
        self.differences.append(ArgumentDifference(number, description, location, is_expected))
        if (key := (description, origin)) not in self._groups:
            bits = FINGERPRINT_BITS if is_step else 8 * _INPUT_DIGEST_BYTES
            self._groups[key] = _Group(description, bits)
        return self._groups[key].add(*digests, position)

    def check_new(self, command: Command, fingerprint: bytes, position: Position) -> MixUp | None:
        """Checks whether recorded arguments have moved to a new command.

        Suppose the journal holds only ``charge(a)``, but the handler now runs ``charge(b)`` and
        then ``charge(a)``. The first step gets the wrong result, and the second reveals the mix-up.

        Returns a ``MixUp`` in such cases, and otherwise None. The new command's argument digest is
        saved for later checks.
        """
        if not self._groups or not commands.has_arguments(command):
            return None
        group = self._groups.get((commands.describe(command), position[2]))
        if group is None:
            return None
        if commands.is_run(command):
            return group.add(b"", fingerprint, position)
        content = self._decode(commands.read_input(command))
        return group.add(b"", _digest(content, commands.read_host(command)), position)

    def take_unreported(self) -> list[ArgumentDifference]:
        """Returns the differences that haven't been reported yet, and marks them as reported."""
        first, self._reported = self._reported, len(self.differences)
        return self.differences[first:]

    def _read_fingerprint(self, run: Command) -> bytes | None:
        """Returns the decoded fingerprint of a recorded step.

        Returns None if no fingerprint was recorded, and empty bytes if decoding fails.
        """
        plain, encoded = commands.read_fingerprint(run)
        if encoded is None:
            return plain
        return commands.parse_fingerprint(self._decode(encoded) or b"")

    def _decode(self, content: bytes) -> bytes | None:
        return self._codec.decode_arguments(content) if self._codec and content else content


def _digest(content: bytes | None, host: bytes) -> bytes:
    """Hashes a call's input and host, ignoring JSON whitespace and key order.

    Returns empty bytes if ``content`` is None, which means that the input couldn't be decoded.
    """
    if content is None:
        return b""
    try:
        canonical = json.dumps(json.loads(content), sort_keys=True).encode()
    except (ValueError, RecursionError):
        canonical = content
    return blake2b(host + b"\0" + canonical, digest_size=_INPUT_DIGEST_BYTES).digest()
