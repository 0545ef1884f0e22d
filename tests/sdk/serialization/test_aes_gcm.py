"""The shipped codec, and encoded text."""

import sys
from base64 import b64encode

import pytest

from perdure import AesGcmCodec, TerminalError, UndecodablePayload, decode_text
from perdure.core.limits import EVENT_TEXT_CHARACTERS_MAX
from perdure.engine.outcomes import guess_outcome
from perdure.engine.tables.invocations import Failure, InvocationOutcome
from perdure.sdk.protocol.wire import ERROR_TEXT_CHARACTERS_MAX
from perdure.sdk.runtime.payloads import payloads_for

OLD, NEW = bytes(range(32)), bytes(range(1, 33))
CODEC = AesGcmCodec({"old": OLD})
STORED = "[encoded Error: /1BFMQNvbGS65ZWoWjTAMEb1FgQ4WjM3frpOYCSiKatBIXvzJ9+cc27Nc9LggdppM685TCzX]"


def test_stored_format_stays_readable() -> None:
    assert decode_text(f"failed: {STORED}.", CODEC) == "failed: no tea."


def test_first_key_encrypts_and_all_keys_decrypt() -> None:
    rotated = AesGcmCodec({"new": b64encode(NEW).decode() + "\n", "old": OLD})
    assert rotated.decode(CODEC.encode(b"tea")) == b"tea"
    assert AesGcmCodec({"new": NEW}).decode(rotated.encode(b"")) == b""
    assert rotated.encode(b"tea") != rotated.encode(b"tea")


def test_every_modification_is_detected() -> None:
    strict, stored = AesGcmCodec({"old": OLD}, accept_plaintext=False), CODEC.encode(b"tea")
    for at in range(1, len(stored)):
        for changed in (stored[:at], stored[:at] + bytes([stored[at] ^ 1]) + stored[at + 1 :]):
            with pytest.raises(UndecodablePayload):
                strict.decode(changed)


def test_first_phase_of_a_rollout_only_decrypts() -> None:
    reader = AesGcmCodec({"old": OLD}, encrypt=False)
    assert reader.encode(b"tea") == reader.decode(CODEC.encode(b"tea")) == b"tea"
    assert payloads_for(reader).encode_error(TerminalError("no tea")).message == "no tea"
    failure = payloads_for(CODEC).encode_error(TerminalError("no tea"))
    assert payloads_for(reader).decode_error(failure).message == "no tea"


@pytest.mark.parametrize("keys", [{}, {"a": b"short"}, {"a": "password"}, {"a": "é"}, {"a b": OLD}])
def test_invalid_keys_are_rejected(keys: dict[str, bytes | str]) -> None:
    with pytest.raises(ValueError, match="key"):
        AesGcmCodec(keys)


def test_missing_library_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "cryptography.exceptions", None)
    with pytest.raises(ImportError, match=r"perdure\[encryption\]"):
        AesGcmCodec({"old": OLD})


def test_long_texts_are_shortened_before_they_are_encrypted() -> None:
    payloads, text = payloads_for(AesGcmCodec({"k" * 64: OLD})), "\udc80" + "€" * 2_000_000
    token = payloads.encode_text(text, "[label]" * 100)
    assert len(token) <= EVENT_TEXT_CHARACTERS_MAX
    assert payloads.decode_text(token).endswith("€€")
    failure = payloads.encode_error(TerminalError(text))
    assert len(failure.message) <= ERROR_TEXT_CHARACTERS_MAX
    assert "€" * 1000 in payloads.decode_text(failure.message[:EVENT_TEXT_CHARACTERS_MAX])
    assert (
        payloads.decode_error(payloads.encode_error(TerminalError("€" * 9000))).message
        == "€" * 9000
    )


def test_undecodable_text_is_returned_unchanged() -> None:
    for codec in (None, AesGcmCodec({"new": NEW})):
        assert decode_text(STORED, codec) == STORED


def test_server_can_still_recognize_a_cancellation_that_a_caller_passes_on() -> None:
    for message in ("canceled", "cancelled", "killed"):
        failure = payloads_for(CODEC).encode_error(TerminalError(message, code=409))
        assert guess_outcome(Failure(failure.code, failure.message)) is not InvocationOutcome.FAILED


@pytest.mark.parametrize("keys", ["a-bare-key", {"unset": None}])
def test_misplaced_or_missing_key_is_explained(keys) -> None:
    with pytest.raises(ValueError, match="key") as raised:
        AesGcmCodec(keys)
    assert "a-bare-key" not in str(raised.value)
