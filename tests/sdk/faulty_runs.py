"""Runs faulty programs while an operator fixes or cancels them, and judges their refunds.

Run this with a release's interpreter to record what ``faulty_checks.py`` compares against:

    python -m tests.sdk.faulty_runs FILE FIRST COUNT [CUT_COUNT]

The journals of the first CUT_COUNT programs (by default, all) are also continued from every entry.
"""

import asyncio
import json
import logging
import lzma
import random
import sys
from collections import Counter
from contextlib import closing
from pathlib import Path

import msgspec
from tests.sdk.faulty_program import OPERATIONS, TYPO, Program, main
from tests.sdk.simulated_server import SimulatedServer

from perdure.proto.frames import MessageType, encode_frame, is_command
from perdure.proto.runs import SAGA_INCOMPLETE
from perdure.sdk.protocol import wire

ACTIONS = ("fix", "cancel", "cancel, fix", "cancel early")
_CALLS = (MessageType.CALL_COMMAND, MessageType.ONE_WAY_CALL_COMMAND)
SIGNAL, _STEP_RESULT = 0xFBFF, 0x8011
_FAILURES_MAX = 4
_ATTEMPTS_MAX = 300


class Outcome(msgspec.Struct, array_like=True):
    # "succeeded", "failed CODE", "mismatch", "mismatch after a fix", "keeps failing" or "stuck"
    end: str
    refunds: str  # "right", "flagged", "lost" or "wrong"
    effects: list[str]
    has_repeats: bool
    has_bookings: bool  # that haven't been refunded
    is_cancellable: bool  # it may end as cancelled instead, such as after a mismatch

    @property
    def has_ended(self):
        return self.end.startswith(("succeeded", "failed"))


class Run(msgspec.Struct, array_like=True):
    seed: int
    action: str
    outcome: Outcome
    journal: list[tuple[int, bytes]]
    last_error: str
    cuts: list[Outcome] = []  # after continuing from the first entry, the second, and so on


def play(seed, action, journal=None):
    """Runs a program, either from the start or from the end of a journal."""
    with closing(asyncio.new_event_loop()) as loop:
        operator = _Operator(seed, action, loop)
        if journal is not None:
            operator.server.restore(journal)
            if action == "cancel, fix":
                operator.fix_during_refunds()
        end = operator.supervise()
        operator.settle(operator.server.disconnect)
    return Run(seed, action, operator.judge(end), operator.server.journal, operator.last_error)


def play_cuts(run):
    lengths = range(1, len(run.journal) + 1)
    return [play(run.seed, run.action, run.journal[:length]).outcome for length in lengths]


def record(seed, count, cut_count):
    """Yields the runs of ``count`` programs. Those that never reach a bug don't count."""
    while count:
        runs = [play(seed, ACTIONS[0])]
        if Program.deployed.has_raised:
            for run in runs + [play(seed, action) for action in ACTIONS[1:]]:
                run.cuts = play_cuts(run) if cut_count > 0 else []
                yield run
            count, cut_count = count - 1, cut_count - 1
        seed += 1


def read_recording(path):
    return msgspec.msgpack.decode(lzma.decompress(Path(path).read_bytes()), type=list[Run])


class _Server(SimulatedServer):
    """Orders results by their content, so that a release's extra entries don't decide races."""

    start_fields = wire.data(1010, b"")  # asks for an ``Ending``

    def __init__(self, seed):
        version = 5 + seed % 11 % 3
        super().__init__(main.run, seed, input=b"", version=version, cut=0, close=0, yields=0.3)
        self.seed, self.deliveries = seed, 0

    def schedule_slice(self, resume):
        """Lets no event intrude, because outcomes are compared with those of earlier releases."""
        asyncio.get_running_loop().call_soon(resume)

    def _choose(self):
        if not self.due:
            return False
        self.deliver(min(self.due, key=self._rank))
        return True

    _complete_paused = _choose

    def _rank(self, notification):
        return random.Random(f"{self.seed} {wire.fields(notification[1])[1:]}").random()

    def deliver(self, notification):
        self.due.remove(notification)
        self.journal.append(notification)
        self.deliveries += 1
        if self.seed % 7 < 4:  # these programs are replayed at every wait
            self.disconnect()
        elif not self._is_over:
            self.attempt.feed(encode_frame(*notification))

    def disconnect(self):
        if not self._is_over:
            self.attempt.on_connection_lost()
            self._is_over = True

    @property
    def is_waiting(self):
        return bool(self.attempts and self.due and not self._in_order)

    def list_since_cancel(self):
        kinds = [kind for kind, _ in self.journal]
        return self.journal[kinds.index(SIGNAL) :] if SIGNAL in kinds else []

    @property
    def has_pending_cancel(self):
        entries = self.list_since_cancel()
        return bool(entries) and not any(is_command(kind) for kind, _ in entries)

    def list_effects(self):
        effects = []
        for kind, payload in self.journal:
            fields = dict(wire.fields(payload))
            if kind in _CALLS:
                effects.append(f"{fields[2].decode()} {json.loads(fields[3])}")
            elif kind == _STEP_RESULT and 5 in fields:
                effects.append(wire.read_value(fields[5]).decode().strip('"'))
        return sorted(each for each in effects if each.partition(" ")[0] in OPERATIONS)


class _Operator:
    def __init__(self, seed, action, loop):
        self.program = Program.deployed = Program(seed)
        self.server, self.action, self.loop = _Server(seed), action, loop
        self.kept_before_fix = None
        self.last_error = ""

    def settle(self, function, *args):
        """Calls a function on the event loop, and lets the steps that it has started finish."""
        results = []
        self.loop.call_soon(lambda: results.append(function(*args)))
        while self.loop._ready:
            self.loop.stop()
            self.loop.run_forever()
        return results[0]

    def fix_during_refunds(self):
        self.program.is_fixed, self.kept_before_fix = True, {*self.program.kept}
        self.settle(self.server.disconnect)

    def supervise(self):
        """Runs the invocation as far as possible, and returns how it has ended."""
        server, program, failures = self.server, self.program, 0
        error_before_cancel = None  # unknown if a restored journal has the signal
        while server.output is None:
            is_due = server.is_waiting and server.deliveries >= program.seed % 13 % 4
            cancels = self.action == "cancel early" and is_due
            if server.errors and "being replayed" not in (error := server.errors.pop()):
                self.last_error, failures = error, failures + 1
                if "match the journal" in error:
                    return "mismatch after a fix" if program.is_fixed else "mismatch"
                if server.has_pending_cancel and error_before_cancel in (error, None):
                    return "failed 409"  # a real server ends it
                if TYPO not in error or failures > _FAILURES_MAX:
                    return "keeps failing"
                program.is_fixed |= self.action == "fix"
                cancels = self.action != "fix"
            since_cancel = server.list_since_cancel()
            if cancels and not since_cancel:
                error_before_cancel = self.last_error
                server.cancel()
                self.settle(server.deliver, server.due[-1])
                continue
            is_refunding = any(b"undo" in payload for _, payload in since_cancel)
            if self.action == "cancel, fix" and is_refunding and not program.is_fixed:
                self.fix_during_refunds()
            if not self.settle(server.advance) or server.attempts > _ATTEMPTS_MAX:
                return "stuck"
        output = dict(wire.fields(server.output))
        return "succeeded" if 14 in output else f"failed {wire.read_failure(output[15]).code}"

    def judge(self, end):
        server, effects = self.server, self.server.list_effects()
        counts = Counter(effects)
        paths = [each.removeprefix("book ") for each in counts if each.startswith("book ")]
        refunds = {path: counts[f"undo {path}"] + counts[f"void {path}"] for path in paths}
        kept = self.program.kept
        if self.kept_before_fix is not None:  # a replay runs past an error that was cancelled
            kept = self.kept_before_fix | {path for path in kept if not refunds.get(path)}
        owed = [(path not in kept) - refunds[path] for path in paths]
        verdict = "right"
        if any(count < 0 for count in owed):
            verdict = "wrong"
        elif any(owed):
            is_flagged = any(SAGA_INCOMPLETE.encode() in payload for _, payload in server.journal)
            verdict = "flagged" if is_flagged else "lost"
        counts.subtract(f"book {path}" for path in self.program.rebooked)
        has_repeats, has_bookings = max(counts.values(), default=0) > 1, 0 in refunds.values()
        is_cancellable = "mismatch" in end and server.has_pending_cancel
        return Outcome(end, verdict, effects, has_repeats, has_bookings, is_cancellable)


if __name__ == "__main__":
    logging.disable()
    recorded = [*record(int(sys.argv[2]), int(sys.argv[3]), int(sys.argv[-1]))]
    Path(sys.argv[1]).write_bytes(lzma.compress(msgspec.msgpack.encode(recorded), preset=2))
