"""Discriminated unions in the annotations of handlers, steps and state."""

from typing import Annotated, Any, Literal

import msgspec
import pytest
from pydantic import BaseModel, Discriminator, Field, Tag, model_validator

from perdure import Object, State, TerminalError, state
from perdure.sdk.api.inputs import declare_input
from perdure.sdk.serialization.signature import read_signature, step_result_codec


class Card(BaseModel):
    kind: Literal["card"] = "card"
    number: str


class Transfer(BaseModel):
    kind: Literal["transfer"] = "transfer"
    iban: str

    @model_validator(mode="before")
    @classmethod
    def check_iban(cls, fields: Any) -> Any:
        """Raises ``KeyError`` for the fields of another member."""
        if fields["iban"] == "offline":
            raise ConnectionError
        return fields


class Coin(msgspec.Struct, tag_field="kind"): ...


class Bill(msgspec.Struct, tag_field="kind"): ...


def find_kind(value: Any) -> str:
    return value["kind"] if isinstance(value, dict) else value.kind


Tagged = Annotated[Transfer, Tag("transfer")] | Annotated[Card, Tag("card")]
Payment = Annotated[Transfer | Card, Field(discriminator="kind")]
CARD, CARD_JSON = Card(kind="card", number="1"), b'{"kind":"card","number":"1"}'
each_spelling = pytest.mark.parametrize(
    "union",
    [
        Payment,
        Annotated[Transfer | Card, "a note", Discriminator("kind")],
        Annotated[Tagged, Discriminator(find_kind)],
        Annotated[Tagged, Field(discriminator=Discriminator(find_kind))],
    ],
)


def decode(hint: Any, payload: bytes) -> Any:
    def take(value: hint) -> None: ...

    return read_signature(take).decode(payload)["value"]


@each_spelling
def test_tag_selects_the_member(union: Any) -> None:
    assert decode(union, CARD_JSON) == CARD
    nested = dict[str, tuple[union | None, ...]]
    assert decode(nested, b'{"a": [null, %b]}' % CARD_JSON) == {"a": (None, CARD)}


@each_spelling
def test_untagged_input_is_matched_by_its_fields(union: Any) -> None:
    assert decode(union, b'{"iban": "DE1"}') == Transfer(iban="DE1")


@each_spelling
@pytest.mark.parametrize("payload", [b'{"kind": "card"}', b'{"kind": "cash"}', b"{}"])
def test_invalid_input_is_a_bad_request(union: Any, payload: bytes) -> None:
    with pytest.raises(TerminalError) as raised:
        decode(union, payload)
    assert raised.value.code == 400


def test_fault_in_the_selected_member_is_not_a_bad_request() -> None:
    with pytest.raises(ConnectionError):
        decode(Payment, b'{"kind": "transfer", "iban": "offline"}')


def test_codec_ignores_constraints() -> None:
    assert decode(Annotated[int, Field(gt=0)], b"0") == 0
    hint = tuple[Annotated[list[Payment], Field(max_length=0)], Annotated[int, Field(gt=0)]]
    assert decode(hint, b"[[%b], 0]" % CARD_JSON) == ([CARD], 0)


def test_discriminator_that_pydantic_cannot_apply_is_ignored() -> None:
    assert decode(Annotated[Coin | Bill, Field(discriminator="kind")], b'{"kind":"Bill"}') == Bill()


def test_arguments_and_results_round_trip() -> None:
    def pay(first: Payment, second: Payment = None) -> list[Payment]: ...

    signature = read_signature(pay)
    payload = signature.encode((CARD, CARD), {})
    assert signature.decode(payload) == {"first": CARD, "second": CARD}
    assert signature.result.record([CARD]) == (b"[%b]" % CARD_JSON, [CARD])


def test_discriminator_does_not_change_the_input_declaration() -> None:
    def tagged(payment: Payment) -> None: ...
    def plain(payment: Transfer | Card) -> None: ...

    assert declare_input(read_signature(tagged)) == declare_input(read_signature(plain))


def test_step_with_a_quoted_annotation_uses_the_tag() -> None:
    def list_payments() -> "list[Payment]": ...

    assert step_result_codec(list_payments).record([CARD])[1] == [CARD]


def test_state_uses_the_tag_and_reads_untagged_values() -> None:
    class DiscriminatingWallet(Object):
        payments: State[list[Payment]] = state(factory=list)
        unwrapped: list[Payment] = state(factory=list)

    for codec in (DiscriminatingWallet.payments.codec, DiscriminatingWallet.unwrapped.codec):
        assert codec.record([CARD]) == (codec.write([CARD]), [CARD])
        assert codec.decode(b'[{"iban": "DE1"}]') == [Transfer(iban="DE1")]


@pytest.mark.parametrize(
    ("hint", "value", "payload"),
    [
        (Annotated[str | None, {"doc": "free text"}], "a", b'"a"'),
        (Annotated[str, ["free text"]], "a", b'"a"'),
        (Annotated[Payment, {"doc": "how to pay"}], CARD, CARD_JSON),
        (Payment, CARD, CARD_JSON),
    ],
)
def test_default_of_none_is_accepted_with_any_metadata(hint: Any, value: Any, payload: bytes):
    """``Optional`` hashes the metadata on some releases of Python, such as 3.11.7."""

    def take(item: str, extra: hint = None) -> None: ...

    signature = read_signature(take)
    assert signature.decode(b'{"item": "tea", "extra": %b}' % payload)["extra"] == value
    assert signature.decode(b'{"item": "tea", "extra": null}')["extra"] is None
    for each in value, None:
        assert signature.decode(signature.encode(("tea", each), {})).get("extra") == each
