"""Checks that bugs in a handler neither repeat a booking nor hide a refund.

This repeats the runs that ``faulty_runs.py`` has recorded with an earlier release:

    python -m tests.sdk.faulty_checks FILE
"""

import logging
import sys
from collections import Counter, defaultdict

from msgspec.structs import replace
from tests.sdk.faulty_runs import SIGNAL, play, play_cuts, read_recording

from perdure.proto.frames import MessageType, is_command
from perdure.proto.runs import Ending, decode_ending
from perdure.sdk.protocol import commands, wire

_ENDING = 1000  # its field number in the output


def find_violations(earlier, run):
    """Yields the rules that a run breaks. ``earlier`` is the same run on an earlier release."""
    outcome, (expected, *cuts) = run.outcome, _list_expected_outcomes(earlier, run)
    if _has_regressed(expected, outcome):
        yield "a correct run keeps its result and effects"
    if cuts and any(map(_is_cut_worse, cuts, play_cuts(earlier))):
        yield "old journals continue"
    # Without an output, the server has ended the invocation, and flags it itself.
    if outcome.refunds == "lost" and MessageType.OUTPUT_COMMAND in dict(run.journal):
        yield "a failed saga is refunded or flagged"
    if outcome.end == "mismatch":
        yield "unchanged code matches its journal"
    if outcome.has_repeats:
        yield "nothing is repeated"
    if outcome.end.startswith("failed") and outcome.has_bookings and _looks_undone(run.journal):
        yield "a bulk retry learns of bookings that stand"


def _list_expected_outcomes(earlier, run):
    """Returns the earlier outcomes after continuing from no entry, the first one, and so on.

    In 0.8.0, a saga could take a cancellation from its future, which erased its retryable error and
    let another task's error end the run. Such a handler now keeps failing, and ends as cancelled,
    unless the old journal already contains the refund that the saga adopted.

    Before 0.14.0, a failing attempt also sent the calls that followed its error.
    """
    outcomes = [earlier.outcome, *earlier.cuts]
    before, now = (_list_commands(each.journal) for each in (earlier, run))
    if run.last_error and not now and {each.kind for each in before} == {MessageType.CALL_COMMAND}:
        outcomes[0] = replace(earlier.outcome, effects=[])
    keeps_failing = _read_ending(run.journal).has_missed_cancel
    if not (keeps_failing and earlier.outcome.end.startswith("failed")):
        return outcomes
    if (refund := _find_adopted_refund(earlier.journal)) is None:
        return outcomes
    return [
        replace(each, is_cancellable=True) if length <= refund and each == earlier.outcome else each
        for length, each in enumerate(outcomes)
    ]


def _list_commands(journal):
    return [commands.Command(*each) for each in journal[1:] if is_command(each[0])]


def _find_adopted_refund(journal):
    """Returns the index of a handler's own refund that a cancellation turned into a saga's."""
    kinds = [kind for kind, _ in journal]
    before_cancel = kinds[: kinds.index(SIGNAL)] if SIGNAL in kinds else []
    compensations = {number for _, number in _read_ending(journal).undone}
    indexes = (index for index, kind in enumerate(before_cancel) if is_command(kind))
    for number, index in enumerate(indexes):
        command = commands.Command(*journal[index])
        is_own_refund = commands.starts(command, "undo") and not commands.is_compensation(command)
        if is_own_refund and number in compensations:
            return index
    return None


def _read_ending(journal):
    output = dict(journal).get(MessageType.OUTPUT_COMMAND, b"")
    return decode_ending(dict(wire.fields(output)).get(_ENDING, b"")) or Ending()


def _looks_undone(journal):
    """Returns whether a run's output reports nothing that keeps a bulk retry from repeating it."""
    if MessageType.OUTPUT_COMMAND not in dict(journal):
        return False  # the run counts as unverified
    ending = _read_ending(journal)
    reports = ending.succeeded_sagas, ending.skipped_compensations, ending.failed_compensations
    return not any(reports)


def _has_regressed(before, now):
    if before.refunds == "right" and (before.has_ended or before.is_cancellable):
        ends = (before.end, "failed 409") if before.is_cancellable else (before.end,)
        return now.end not in ends or (now.refunds, now.effects) != ("right", before.effects)
    return now.refunds == "wrong" != before.refunds


def _is_cut_worse(before, now):
    return _has_regressed(before, now) or (before.has_ended and not now.has_ended)


def _classify(outcome):
    if outcome.has_ended and outcome.refunds == "lost":
        return "not reported by the SDK"
    return f"refunds {outcome.refunds}" if outcome.has_ended else outcome.end


def _report(recording):
    before, now, violations = Counter(), Counter(), defaultdict(list)
    for earlier in recording:
        run = play(earlier.seed, earlier.action)
        before[_classify(earlier.outcome)] += 1
        now[_classify(run.outcome)] += 1
        before["with repeated effects"] += earlier.outcome.has_repeats
        now["with repeated effects"] += run.outcome.has_repeats
        now["naming the earlier error"] += "no longer occurs" in run.last_error
        for rule in find_violations(earlier, run):
            violations[rule].append((run.seed, run.action))
    seeds, cuts = f"{recording[0].seed}-{recording[-1].seed}", sum(len(r.cuts) for r in recording)
    print(f"{len(recording)} runs and {cuts} cuts, seeds {seeds}")
    print(f"{'':24}{'earlier':>8}{'now':>8}")
    for name in sorted(before | now):
        print(f"{name:24}{before[name]:8}{now[name]:8}")
    for rule, runs in violations.items():
        print(f"{len(runs)} runs break the rule that {rule}: {runs[:12]}")
    return bool(violations)


if __name__ == "__main__":
    logging.disable()
    sys.exit(_report(read_recording(sys.argv[1])))
