"""The limit on how deeply an input is nested."""

import asyncio
import json

import pytest
from pydantic import BaseModel, field_validator
from tests.sdk.handler_runs import make, run
from tests.sdk.simulated_server import SimulatedServer

from perdure.core.limits import INPUT_DEPTH_MAX
from perdure.proto import service_pb2 as pb
from perdure.sdk.serialization.codecs import Use, codec_for
from perdure.sdk.serialization.nesting import check_depth
from perdure.sdk.serialization.signature import read_signature


def nest(depth: int, inner: bytes = b"") -> bytes:
    return b"[" * depth + inner + b"]" * depth


@pytest.mark.parametrize("text", ["", "[{" * 500, "]}" * 500, '"[', "\\", '\\"[\\\\', "\n["])
def test_only_brackets_outside_strings_count(text: str) -> None:
    inner = json.dumps({text: text, "other": text}).encode()
    check_depth(nest(INPUT_DEPTH_MAX - 1, inner))
    with pytest.raises(ValueError, match="nested too deeply"):
        check_depth(b" [%b,%b]" % (inner, nest(INPUT_DEPTH_MAX)))


def test_wide_input_is_accepted() -> None:
    async def count_rows(rows: list[dict[str, list[str]]]) -> int:
        return len(rows)

    rows = json.dumps([{"tags": ["[", "]"]}] * 1000).encode()
    assert run(make(count_rows), input=rows).value.content == b"1000"


def test_raw_bytes_have_no_depth() -> None:
    async def measure_brackets(content: bytes) -> int:
        return len(content)

    assert run(make(measure_brackets), input=nest(1000)).value.content == b"2000"


def test_invocation_that_has_begun_keeps_its_deep_input(monkeypatch: pytest.MonkeyPatch) -> None:
    attempts = []

    async def count_deep(items: list) -> int:
        attempts.append(len(items))
        await asyncio.sleep(1)
        monkeypatch.undo()  # the worker is upgraded
        return len(items)

    monkeypatch.setattr("perdure.sdk.serialization.nesting.INPUT_DEPTH_MAX", 1000)
    server = SimulatedServer(make(count_deep).run, 1, close=1, input=nest(400))
    assert (
        pb.OutputCommandMessage.FromString(asyncio.run(server.run_on_loop())).value.content == b"1"
    )
    assert len(attempts) > 1


def test_signal_that_is_too_deep_to_parse_is_a_value_error() -> None:
    with pytest.raises(ValueError, match="nested too deeply"):
        codec_for(list, Use.SIGNAL).decode(nest(100_000))


def test_endless_recursion_in_a_validator_is_not_a_bad_request() -> None:
    class Looping(BaseModel):
        count: int

        @field_validator("count")
        @classmethod
        def check(cls, count: int) -> int:
            return cls.check(count)

    def take(value: Looping) -> None: ...

    with pytest.raises(RecursionError):
        read_signature(take).decode(b'{"count": 1}')
