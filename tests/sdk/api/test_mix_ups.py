"""A replay stops if arguments have moved between steps or calls, but not if they have changed."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from tests.sdk.fleet_program import (
    WAYS,
    FleetProgram,
)

from perdure import AesGcmCodec, step
from perdure.embed.check import journals
from perdure.proto.frames import FrameReader, MessageType, encode_frame
from perdure.sdk.detectors import changed_arguments
from perdure.sdk.protocol import commands
from perdure.sdk.protocol.arguments import ArgumentComparison
from perdure.sdk.protocol.fingerprints import take_fingerprint
from perdure.sdk.serving.check.checker import Checker
from perdure.sdk.serving.replay import Recording, ReplayResult

CODEC = AesGcmCodec({"1": bytes(32)})


async def echo(name: str) -> str:
    return name


def is_mix_up(result: ReplayResult) -> bool:
    return result.problem is not None and "have moved" in result.problem.text


@pytest.mark.parametrize("codec", [None, CODEC], ids=["plain", "encrypted"])
@pytest.mark.parametrize("way", WAYS)
def test_only_moved_arguments_are_a_mismatch(way: str, codec: Any) -> None:
    program = FleetProgram(WAYS[way], codec).record("ab")
    assert program.replay("abc") == ReplayResult()
    assert is_mix_up(program.replay("ba"))
    assert is_mix_up(program.replay("cba"))  # the new one has the arguments of the first
    for changed in ("xy", "bb"):
        result = program.replay(changed)
        assert result.problem is None or result.problem.is_harmless
        assert result.differences[0].location.startswith("fleet_program.py")


@pytest.mark.parametrize(("names", "fails"), [("ba", True), ("xy", False)])
def test_check_of_saved_journal_fails_only_for_a_mix_up(
    tmp_path: Path, names: str, fails: bool
) -> None:
    program = FleetProgram().record("ab")
    journals.save(tmp_path, "inv_1test", Recording("Fleet", "run", 7, program.frames))
    program.names, checker = names, Checker(program.app)
    asyncio.run(checker.add_recording(*next(journals.load(tmp_path))))
    assert [each.severity == "error" for each in checker.findings] == [fails]


def test_mix_up_records_nothing() -> None:
    assert len(FleetProgram().record("a").record("bca").entries) == 1


def test_constant_can_be_changed_and_rolled_back() -> None:
    assert FleetProgram().record("aa").record("bbb").replay("aaaa").problem is None


def test_journal_without_fingerprints_is_accepted() -> None:
    program = FleetProgram()
    program.entries = [encode_frame(*commands.run(number, "deploy")) for number in (1, 2)]
    assert program.replay("ba") == ReplayResult()


def test_codec_hides_fingerprints() -> None:
    assert take_fingerprint(("a",), {}) in FleetProgram().record("a").sent
    assert take_fingerprint(("a",), {}) not in FleetProgram(codec=CODEC).record("a").sent


def test_each_line_is_warned_of_once(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changed_arguments, "_reported_locations", set())
    FleetProgram().record("ab").record("xy").record("xy")
    assert caplog.text.count("with different arguments") == 1


def test_server_that_has_not_asked_gets_no_report() -> None:
    frames = FrameReader(1 << 20).feed(FleetProgram().record("a").record("xy").sent)
    assert frames and MessageType.ATTEMPT_REPORT not in [each.type for each in frames]


def test_one_collision_among_many_changes_is_no_mix_up() -> None:
    comparison, run = ArgumentComparison(None, 0, 0, (), []), commands.run(1, "fetch")
    for number in range(200):
        recorded = run.payload + commands.FINGERPRINT_KEY + take_fingerprint((number, "v1"), {})
        now = take_fingerprint((number, "v2"), {})
        position = (number, "", None)
        assert not comparison.compare(run._replace(payload=recorded), run, now, position, number)
    first, second = (take_fingerprint((number, "v1"), {}) for number in (1, 2))
    assert not comparison.check_new(run, first, (300, "", None))
    assert comparison.check_new(run, second, (301, "", None))


def test_first_new_step_reveals_a_long_reversed_list() -> None:
    names = "".join(map(chr, range(256, 656)))
    assert is_mix_up(FleetProgram().record(names[:200]).replay(names[::-1][:201]))


def test_old_value_of_a_constant_is_a_mix_up_only_in_a_new_or_changed_step() -> None:
    assert FleetProgram().record("aa").replay("xab").problem is None
    assert FleetProgram().record("ab").replay("xbb").problem is None
    assert is_mix_up(FleetProgram().record("a").replay("xa"))  # the same as inserting an item


@pytest.mark.parametrize(
    ("recorded", "results", "now", "is_stopped"),
    [
        pytest.param("abc", "111", "cab", False, id="equal results"),
        pytest.param("abc", "111", "cabcab", False, id="another round follows"),
        pytest.param("abab", "1122", "baba", False, id="equal within each round"),
        pytest.param("abcd", "1212", "cdab", False, id="equal within each pair"),
        pytest.param("abc", "112", "cab", True, id="one result differs"),
        pytest.param("abc", "11", "cab", True, id="one is unfinished"),
        pytest.param("ab", "11", "bc", True, id="shifted"),
        pytest.param("aab", "111", "bba", True, id="different counts"),
        pytest.param("aba", "111", "bab", True, id="second round in progress"),
        pytest.param("abac", "1234", "baca", True, id="duplicates"),
        pytest.param("abcdaaa", "1234567", "aaaabcd", True, id="duplicates sorted to the front"),
        pytest.param("ab", "12", "aab", True, id="duplicate inserted"),
        pytest.param("012345", "123456", "0001111", False, id="collapse in a slow replay"),
        pytest.param("012345ab", "12345678", "000000ba", True, id="swap after a collapse"),
    ],
)
def test_moves_are_judged_by_their_results(
    recorded: str, results: str, now: str, is_stopped: bool
) -> None:
    result = FleetProgram(step(echo)).record(recorded).complete(results).replay(now)
    assert (is_mix_up(result), result.problem is not None) == (is_stopped, is_stopped)
    assert result.differences


def test_permutation_is_stopped_if_another_step_is_halfway_through() -> None:
    reserve, charge = step(name="reserve")(echo), step(name="charge")(echo)
    program = FleetProgram(lambda name: (charge if name.isupper() else reserve)(name))
    assert is_mix_up(program.record("aAb").complete("111").replay("bBa"))
