"""The replicated registers: deterministic, exact despite repetitions, safe with invalid entries."""

import random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from perdure.cluster.metadata.raft import state_machine
from perdure.cluster.metadata.raft.state_machine import (
    Applied,
    Barrier,
    Cas,
    CommandRejected,
    Conflicting,
    Expired,
    Import,
    Moved,
    Passed,
    RegisterMap,
    Stop,
    Written,
    encode_command,
    encode_registers,
)
from perdure.cluster.metadata.register_store import Versioned


def _cas(number: int, expected: int | None, value: bytes, since: int = 0) -> bytes:
    return encode_command(Cas(1, number, since, "k", expected, value))


def test_cas_needs_the_expected_version() -> None:
    state = RegisterMap()
    assert state.apply(_cas(1, None, b"a")) == Applied(1, 1, Written(1))
    assert state.apply(_cas(2, None, b"b")) == Applied(1, 2, Conflicting(1))
    assert state.apply(_cas(3, 1, b"b")) == Applied(1, 3, Written(2))
    assert state.registers == {"k": Versioned(2, b"b")}
    assert state.apply(encode_command(Barrier(1, 4))) == Applied(1, 4, Passed())
    assert state.take_changed() == ["k"]
    assert state.take_changed() == []


def test_repeated_request_gets_its_original_outcome() -> None:
    state = RegisterMap()
    first = state.apply(_cas(1, None, b"a"))
    state.apply(_cas(2, 1, b"b"))
    assert state.apply(_cas(1, None, b"a")) == first
    assert state.registers["k"] == Versioned(2, b"b")
    conflict = state.apply(_cas(3, None, b"c"))
    assert state.apply(_cas(3, None, b"c")) == conflict


def test_too_old_request_is_not_executed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(state_machine, "METADATA_OUTCOMES_KEPT", 3)
    state = RegisterMap()
    for number in range(1, 6):
        state.apply(_cas(number, number - 1 or None, b"x", since=number - 1))
    assert state.apply(_cas(1, None, b"x", since=0)) == Applied(1, 1, Expired())
    # Its outcome is still stored.
    assert state.apply(_cas(3, 2, b"x", since=2)) == Applied(1, 3, Written(3))
    assert state.apply(_cas(6, 5, b"x", since=5)) == Applied(1, 6, Written(6))


@given(st.lists(st.binary(max_size=40), max_size=20))
def test_invalid_entries_are_refused_and_change_nothing(blobs: list[bytes]) -> None:
    one, two = RegisterMap(), RegisterMap()
    for blob in [*blobs, msgspec.msgpack.encode([1, 2]), msgspec.msgpack.encode({"a": 1})]:
        outcome = one.apply(blob)
        assert outcome == two.apply(blob)
        assert isinstance(outcome.outcome, CommandRejected | Passed)
    assert one.registers == {}
    assert one.encode() == two.encode()


def test_loaded_state_continues_like_the_original() -> None:
    dice = random.Random(5)
    one = RegisterMap()
    for number in range(200):
        one.apply(_cas(dice.randrange(150), dice.choice((None, *range(20))), b"%d" % number))
        if number % 40 == 39:
            two = RegisterMap()
            two.load(one.encode())
            assert two.encode() == one.encode()
            assert two.bytes_held == one.bytes_held
            assert two.registers == one.registers
            one = two


def test_load_reports_changed_keys() -> None:
    one, two = RegisterMap(), RegisterMap()
    for state in (one, two):
        state.apply(encode_command(Cas(1, 1, 0, "same", None, b"")))
    one.apply(encode_command(Cas(1, 2, 0, "same", 1, b"new")))
    one.apply(encode_command(Cas(1, 3, 0, "fresh", None, b"")))
    two.take_changed()
    two.load(one.encode())
    assert two.take_changed() == ["fresh", "same"]
    with pytest.raises(msgspec.MsgspecError):
        two.load(b"nonsense")
    assert two.registers == one.registers


def test_import_keeps_versions_and_needs_an_empty_map() -> None:
    state = RegisterMap()
    rows = [("a", 7, b"x"), ("b", 1, b"yy")]
    assert state.apply(encode_command(Import(1, 1, 0, rows))).outcome == Written(2)
    assert state.registers == {"a": Versioned(7, b"x"), "b": Versioned(1, b"yy")}
    assert state.bytes_held == 5
    assert isinstance(state.apply(encode_command(Import(1, 2, 0, rows))).outcome, CommandRejected)
    assert state.apply(encode_command(Import(1, 1, 0, rows))).outcome == Written(2)
    for bad in ([("a", 1, b""), ("a", 2, b"")], [("a", 0, b"")]):
        empty = RegisterMap()
        assert isinstance(
            empty.apply(encode_command(Import(1, 3, 0, bad))).outcome, CommandRejected
        )
        assert empty.registers == {}


# --- Stopping -------------------------------------------------------------------------------------


def _stop(number: int, version: int) -> bytes:
    return encode_command(Stop(2, number, "k", version))


def test_stop_needs_the_expected_version() -> None:
    state = RegisterMap()
    assert state.apply(_stop(1, 1)) == Applied(2, 1, Conflicting(None))
    state.apply(_cas(1, None, b"a"))
    assert state.apply(_stop(2, 2)) == Applied(2, 2, Conflicting(1))
    assert not state.is_stopped
    assert state.apply(_stop(3, 1)) == Applied(2, 3, Passed())
    assert state.is_stopped


def test_stopped_map_answers_only_earlier_requests() -> None:
    state = RegisterMap()
    first = state.apply(_cas(1, None, b"a"))
    conflict = state.apply(_cas(2, None, b"b"))
    state.apply(_stop(1, 1))
    known = state.encode()
    assert state.apply(_cas(1, None, b"a")) == first
    assert state.apply(_cas(2, None, b"b")) == conflict
    assert state.apply(_cas(3, 1, b"c")) == Applied(1, 3, Moved())
    assert state.apply(encode_command(Barrier(1, 4))) == Applied(1, 4, Moved())
    assert state.apply(encode_command(Import(1, 5, 0, []))) == Applied(1, 5, Moved())
    assert state.apply(_stop(9, 7)) == Applied(2, 9, Passed())
    assert isinstance(state.apply(b"nonsense").outcome, CommandRejected)
    assert state.encode() == known
    loaded = RegisterMap()
    loaded.load(known)
    assert loaded.is_stopped


def test_next_quorum_continues_with_the_final_state() -> None:
    state = RegisterMap()
    first = state.apply(_cas(1, None, b"a"))
    state.apply(_stop(1, 1))
    following = RegisterMap()
    following.begin(state.encode())
    assert not following.is_stopped
    assert following.registers == state.registers
    assert following.applied_count == state.applied_count
    # This request's outcome is part of the state.
    assert following.apply(_cas(1, None, b"a")) == first
    assert following.apply(_cas(3, 1, b"c")) == Applied(1, 3, Written(2))
    assert following.take_changed() == ["k"]


def test_initial_state_from_registers() -> None:
    registers = {"k": Versioned(7, b"a"), "b": Versioned(1, b"")}
    state = RegisterMap()
    state.begin(encode_registers(registers))
    assert state.registers == registers
    assert state.apply(_cas(1, 7, b"b")) == Applied(1, 1, Written(8))
