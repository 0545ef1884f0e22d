"""Moves to another deployment, as the admin API reports them."""

from types import SimpleNamespace

from msgspec import UNSET

from perdure.admin.api.invocations.code_moves import move_of
from perdure.engine.tables.invocations import CodeMove, Pin, Progress


def progress(move: CodeMove | None = None) -> Progress:
    return Progress(5, 3, Pin("dp_b", 7), 0, 0, 0, False, code_move=move)


def session(deployment: str, *, is_incompatible: bool = False) -> SimpleNamespace:
    return SimpleNamespace(
        deployment_id=deployment, is_incompatible=is_incompatible, last_start_at_ms=9
    )


def test_stored_move() -> None:
    move = move_of(progress(CodeMove("dp_a", 1, 2, True)), session("dp_b"))
    assert (move.from_deployment, move.to_deployment, move.cause) == ("dp_a", "dp_b", "resume")
    assert move_of(progress(), session("dp_b")) is UNSET


def test_attempt_on_new_code_is_a_move_before_it_records_anything() -> None:
    move = move_of(progress(), session("dp_c"))
    assert (move.from_deployment, move.to_deployment, move.after_index) == ("dp_b", "dp_c", 4)
    assert move_of(progress(), session("dp_c", is_incompatible=True)) is UNSET
