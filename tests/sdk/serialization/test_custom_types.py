"""``register_type``, with the numpy example from the manual."""

import re
from dataclasses import dataclass
from datetime import date
from math import inf
from typing import TypedDict

import numpy as np
import numpy.typing as npt
import pytest
from pydantic import BaseModel, ConfigDict
from tools.repository import ROOT

from perdure import Object, Service, State, TerminalError, handler, register_type, state, step
from perdure.sdk.serialization.codecs import Use, codec_for
from perdure.sdk.serialization.error_codec import from_failure, to_failure
from perdure.sdk.serialization.signature import read_signature
from perdure.sdk.serialization.untyped import encode_untyped

_PAGE = (ROOT / "docs/python/types.md").read_text()
_EXAMPLE = {}
exec(
    next(code for code in re.findall(r"(?s)```python\n(.*?)```", _PAGE) if "np." in code), _EXAMPLE
)

ARRAY = np.array([[1.5, np.nan], [np.inf, -0.0]], dtype=np.float32)


class Span:
    """Has no ``__eq__``."""

    def __init__(self, start, length):
        self.start, self.length = start, length


@dataclass
class StoredSpan:
    start: date
    length: float


register_type(
    Span,
    stored_as=StoredSpan,
    encode=lambda span: StoredSpan(span.start, span.length),
    decode=lambda stored: Span(stored.start, stored.length),
)


@dataclass
class Image:
    pixels: np.ndarray
    thumbnail: bytes = b"\xff"


class Batch(TypedDict):
    rows: list[np.ndarray]


class Label(BaseModel):
    name: str = "cat"


class Tensor(BaseModel):
    model_config = ConfigDict(arbitrary_types_allowed=True)
    values: np.ndarray
    name: str = ""


@dataclass
class Labelled:
    pixels: np.ndarray
    label: Label
    thumbnail: bytes = b"\xff"


def assert_same(found, expected=ARRAY):
    np.testing.assert_array_equal(found, expected, strict=True)


@pytest.mark.parametrize("use", Use)
@pytest.mark.parametrize(
    ("hint", "wrap", "unwrap"),
    [
        (np.ndarray, lambda a: a, lambda a: a),
        (npt.NDArray[np.float32], lambda a: a, lambda a: a),
        (np.ndarray | None, lambda a: a, lambda a: a),
        (Label | np.ndarray, lambda a: a, lambda a: a),
        (dict[str, np.ndarray], lambda a: {"a": a}, lambda found: found["a"]),
        (Image, Image, lambda found: found.pixels),
        (Batch, lambda a: {"rows": [a]}, lambda found: found["rows"][0]),
        (Tensor, lambda a: Tensor(values=a), lambda found: found.values),
        (Labelled, lambda a: Labelled(a, Label()), lambda found: found.pixels),
        (tuple[Label, np.ndarray], lambda a: (Label(), a), lambda found: found[1]),
    ],
)
def test_array_round_trips_inside_other_types(hint, wrap, unwrap, use):
    codec = codec_for(hint, use)
    stored = encode_untyped(wrap(ARRAY)) if use is Use.SIGNAL else codec.encode(wrap(ARRAY))
    assert_same(unwrap(codec.decode(stored)))
    assert codec.schema()


def test_stored_form_does_not_depend_on_the_library():
    stored = codec_for(list[np.ndarray]).encode([ARRAY])
    assert_same(codec_for(list[np.ndarray | Label]).decode(stored)[0])


def test_class_without_equality_is_stored_as_a_dataclass():
    codec = codec_for(Span)
    stored, span = codec.record(Span(date(2026, 1, 31), inf))
    assert stored == b'{"start":"2026-01-31","length":Infinity}'
    assert vars(span) == {"start": date(2026, 1, 31), "length": inf}
    assert codec.schema()["required"] == ["start", "length"]


def test_lossy_conversion_is_rejected():
    class Counter:
        def __init__(self, count):
            self.count = count

    register_type(Counter, stored_as=int, encode=lambda c: c.count, decode=lambda _: Counter(0))
    with pytest.raises(ValueError, match="would be deserialized"):
        codec_for(Counter).encode(Counter(5))


def test_value_that_fails_to_encode_is_rejected():
    with pytest.raises(ValueError, match=r"encoding ndarray failed.*allow_pickle"):
        codec_for(np.ndarray).encode(np.array([object()]))


@pytest.mark.parametrize("payload", [b'""', b'"AAAA"', b"[1, 2]"])
def test_invalid_input_is_a_bad_request(payload):
    def total(values: np.ndarray) -> float: ...

    with pytest.raises(TerminalError, match="decoding ndarray failed") as caught:
        read_signature(total).decode(payload)
    assert caught.value.code == 400


def test_error_field():
    class Singular(TerminalError):
        matrix: np.ndarray

    assert_same(from_failure(to_failure(Singular("no inverse", matrix=ARRAY))).matrix)


@pytest.mark.parametrize("kind", [date, Image, Label, list[int]])
def test_supported_types_cannot_be_registered(kind):
    with pytest.raises(TypeError, match=r"already serializable|takes a class"):
        register_type(kind, stored_as=str, encode=str, decode=str)


def test_stored_type_must_be_supported():
    with pytest.raises(TypeError, match="range can't be stored as"):
        register_type(range, stored_as=slice, encode=slice, decode=range)


def test_unsupported_type_points_to_registration():
    with pytest.raises(TypeError, match=r"perdure\.register_type"):

        @step
        def pick() -> slice: ...


class Totals(Object, elsewhere=True):
    sums: State[np.ndarray] = state(factory=lambda: np.zeros(2))

    @handler
    async def add(self, values: np.ndarray) -> np.ndarray:
        self.sums[:] += values
        return self.sums


vectors = Service("Vectors", elsewhere=True)


@step
def double(values: np.ndarray) -> np.ndarray:
    values *= 2
    return values


@vectors.handler
async def accumulate(values: np.ndarray, key: str) -> np.ndarray:
    await Totals(key).add(await double(values))
    return await Totals(key).add(values)  # unchanged: the step had a copy


def test_arguments_results_and_state(durable):
    durable.serve(vectors, Totals, replay="each")
    assert_same(durable.run(accumulate, np.array([1.0, 2.0]), "a").result, np.array([3.0, 6.0]))
