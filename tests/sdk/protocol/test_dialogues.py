"""What the SDK says in each version of the protocol stays as it is."""

import pytest
from tests.sdk.dialogues import FOLDER, VERSIONS, run


@pytest.mark.parametrize("version", VERSIONS)
def test_dialogue_is_as_before(version: int) -> None:
    expected = (FOLDER / f"protocol_{version}.txt").read_text()
    assert run(version) == expected, "if this is meant: python -m tests.sdk.dialogues"


@pytest.mark.parametrize("piece", [1, 3, 7])
def test_messages_may_arrive_in_pieces(piece: int) -> None:
    assert run(7, piece) == run(7)
