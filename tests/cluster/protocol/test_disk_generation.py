"""Tests for all pairs of generations whether a data directory may be used."""

import pytest

from perdure.cluster.protocol.disk_generation import StartDecision, check_generation


@pytest.mark.parametrize(
    ("marker", "published", "writable", "verdict"),
    [
        (None, 0, False, StartDecision.JOIN),
        (None, 0, True, StartDecision.JOIN),
        (None, 3, False, StartDecision.JOIN),
        (None, 1, True, StartDecision.DATA_LOSS),
        (0, 0, False, StartDecision.START),
        (
            1,
            0,
            False,
            StartDecision.START,
        ),  # a crash between marker and register, at the first start
        (2, 0, False, StartDecision.METADATA_REGRESSED),
        (4, 5, True, StartDecision.DATA_LOSS),
        (5, 5, True, StartDecision.START),
        (6, 5, True, StartDecision.START),
        (7, 5, True, StartDecision.METADATA_REGRESSED),
    ],
)
def test_start_decision_for_each_pair_of_generations(
    marker: int | None, published: int, writable: bool, verdict: StartDecision
) -> None:
    assert check_generation(marker, published, was_writable=writable) is verdict


def test_missing_disk_is_assumed_to_have_held_records() -> None:
    assert check_generation(None, 1) is StartDecision.DATA_LOSS
