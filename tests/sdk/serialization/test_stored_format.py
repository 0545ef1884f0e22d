"""The exact bytes that releases have stored. Journals, state and pickles depend on them.

Never change an expected value here: add a new marker instead, and keep reading the old ones.
"""

import pickle
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from math import inf
from pathlib import PurePosixPath
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import httpx
import pytest
from pydantic import BaseModel

from perdure import RetryLater, Rewind, Started, StepFailed, TerminalError
from perdure.sdk.errors import Failure
from perdure.sdk.serialization.codecs import Use, codec_for
from perdure.sdk.serialization.error_codec import from_failure, to_failure
from perdure.sdk.serialization.markers import add_shape
from perdure.sdk.serialization.untyped import encode_untyped
from perdure.streams import StreamClosed


@dataclass
class Blob:
    content: bytes


class Note(BaseModel):
    content: bytes


class Patch(BaseModel):
    name: str = "tea"
    count: int = 1


@dataclass
class Mixed:
    content: bytes
    patch: Patch


class Rejected(TerminalError):
    blob: Blob
    raw: bytes


@pytest.mark.parametrize(
    ("hint", "value", "stored"),
    [
        (bytes, b"\xff", b"\xff"),
        (bytes | None, b"\xff", b' \t"/w=="'),
        (bytes | None, None, b" \tnull"),
        (Blob, Blob(b"\xfb\xff"), b'{ \t"content":"+/8="}'),
        (list[bytes], [b"a"], b'[ \t"YQ=="]'),
        (list[Blob], [], b"[]"),
        (Note, Note(content=b"tea"), b'{\t "content":"tea"}'),
        (
            list[Note],
            [Note(content=b"a"), Note(content=b"b")],
            b'[{\t "content":"a"},{\t "content":"b"}]',
        ),
        (
            Mixed,
            Mixed(b"\xfb\xff", Patch(name="a", count=2)),
            b'{\t\t"content":"-_8=","patch":{"name":"a","count":2}}',
        ),
        (Patch, Patch(count=2), b'{"name"\t:"tea","count":2}'),
        (list[Patch], [Patch()], b'[{"name"\t:"tea","count"\t:1}]'),
        (list[float], [inf], b"[Infinity]"),
    ],
)
def test_typed_values(hint, value, stored):
    codec = codec_for(hint)
    assert codec.encode(value) == stored
    assert codec.decode(stored) == value


def test_shape_is_written_as_whitespace():
    assert add_shape(b"1", b'"d"') == b"1\r\t\r\t \n \n\t\n\t  \n \n"
    assert add_shape(b"[1]", b"0") == b"[1\r\t\r\t \r  ]"


@pytest.mark.parametrize(
    ("value", "content", "shape"),
    [
        (Decimal("1.50"), b'"1.50"', b'"d"'),
        (date(2027, 1, 8), b'"2027-01-08"', b'"D"'),
        (time(9, 30), b'"09:30:00"', b'"t"'),
        (timedelta(seconds=1), b'"PT1S"', b'"p"'),
        (
            datetime(2027, 1, 8, tzinfo=ZoneInfo("Europe/Paris")),
            b'"2027-01-08T00:00:00+01:00"',
            b'"TEurope/Paris"',
        ),
        (UUID(int=1), b'"00000000-0000-0000-0000-000000000001"', b'"u"'),
        (PurePosixPath("/a"), b'"/a"', b'"P"'),
        (b"\xff", b'"/w=="', b'"b"'),
        ({"a"}, b'["a"]', b'["{",null]'),
        (frozenset([1]), b"[1]", b'["}",null]'),
        (
            [{"price": Decimal(1)}, {"price": None}],
            b'[{"price":"1"},{"price":null}]',
            b'["",["",{"price":"d"}]]',
        ),
        ([1, Decimal(1)], b'[1,"1"]', b'["",["|",[0,1],[null,"d"]]]'),
    ],
)
def test_shapes(value, content, shape):
    codec = codec_for(Any, Use.STEP_RESULT)
    assert codec.encode(value) == add_shape(content, shape)
    assert repr(codec.decode(add_shape(content, shape))) == repr(value)


def test_marked_fields_stay_unset():
    assert codec_for(Patch).decode(b'{"name"\t:"tea","count":2}').model_fields_set == {"count"}


@pytest.mark.parametrize(
    ("hint", "value", "stored"),
    [
        (bytes | None, None, b" \tnull"),
        (bytes | None, b"null", b"null"),
        (str, "a", b'"a"'),
        (list[int], [1], b"[ \t1]"),
        (dict[str, bytes], {"a": b"\xfb\xff"}, b'{ \t"a":"+/8="}'),
        (list[Patch], [Patch(count=2)], b'[\t\t{"name"\t:"tea","count":2}]'),
    ],
)
def test_signals(hint, value, stored):
    assert encode_untyped(value) == stored
    assert codec_for(hint, Use.SIGNAL).decode(stored) == value


def test_http_response():
    stored = (
        b'HTTP {"library":"httpx","status":404,"reason":"Not Found",'
        b'"headers":[["Content-Length","2"]],"encoding":"utf-8","version":"HTTP/1.1"}\nno'
    )
    codec = codec_for(httpx.Response, Use.STEP_RESULT)
    assert codec.encode(httpx.Response(404, content=b"no")) == stored
    response = codec.decode(stored)
    assert (response.status_code, response.content) == (404, b"no")


def test_error_with_fields():
    metadata = {
        "perdure-error": "Rejected",
        "perdure-module": __name__,
        "perdure-fields": '{"blob":{ \t"content":"/w=="},"raw":"/w=="}',
    }
    stored = Failure(500, "no", metadata)
    assert to_failure(Rejected("no", blob=Blob(b"\xff"), raw=b"\xff")) == stored
    error = from_failure(stored)
    assert (type(error), error.blob, error.raw) == (Rejected, Blob(b"\xff"), b"\xff")


@pytest.mark.parametrize(
    ("expected", "stored"),
    [
        (
            StepFailed("no"),
            b"cperdure.sdk.errors\n_restore\np0\n(cperdure.sdk.errors\nStepFailed\np1\n(Vno\np2\n"
            b"tp3\n(dp4\nVmessage\np5\ng2\nsVcode\np6\nI500\nstp7\nRp8\n.",
        ),
        (RetryLater(5, "no"), b"cperdure.sdk.errors\nRetryLater\np0\n(I5\nVno\np1\ntp2\nRp3\n."),
        (
            StreamClosed("no"),
            b"cperdure.sdk.stream_requests\nStreamClosed\np0\n(Vno\np1\ntp2\nRp3\n.",
        ),
        (Started("inv_1"), b"cperdure.sdk.started\nStarted\np0\n(Vinv_1\np1\ntp2\nRp3\n."),
        (Rewind(1), b"cperdure.sdk.started\nRewind\np0\n(I1\ntp1\nRp2\n."),
    ],
    ids=lambda value: type(value).__name__,
)
def test_pickles(expected, stored):
    loaded = pickle.loads(stored)
    assert (type(loaded), repr(loaded)) == (type(expected), repr(expected))
