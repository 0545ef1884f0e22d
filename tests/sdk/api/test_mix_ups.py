"""A replay stops if arguments have moved between steps or calls, but not if they have changed."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from tests.sdk.fleet_program import (
    WAYS,
    FleetProgram,
)

from perdure import AesGcmCodec
from perdure.embed.check import journals
from perdure.proto.frames import encode_frame
from perdure.sdk.protocol import commands
from perdure.sdk.protocol.arguments import ArgumentComparison
from perdure.sdk.protocol.fingerprints import take_fingerprint
from perdure.sdk.runtime import changed_arguments
from perdure.sdk.serving.check.checker import Checker
from perdure.sdk.serving.replay import Recording, ReplayResult

CODEC = AesGcmCodec({"1": bytes(32)})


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


def test_one_collision_among_many_changes_is_no_mix_up() -> None:
    comparison, run = ArgumentComparison(None, 0), commands.run(1, "fetch")
    for number in range(200):
        recorded = run.payload + commands.FINGERPRINT_KEY + take_fingerprint((number, "v1"), {})
        now = take_fingerprint((number, "v2"), {})
        assert not comparison.compare(run._replace(payload=recorded), run, now, (number, "", None))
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
