"""Results in Output entries, small and large."""

import pytest

from perdure.engine.invocations.notifications import find_value, output_result
from perdure.engine.tables.invocations import Failure, Success
from perdure.proto import service_pb2 as pb


@pytest.mark.parametrize("size", [0, 1, 115, 116, 117, 130, 64 * 1024 - 10, 64 * 1024, 3_000_000])
@pytest.mark.parametrize("name", ["", "a name"])
def test_values_of_all_sizes(size: int, name: str) -> None:
    value = b"\x0a" * size
    message = pb.OutputCommandMessage(name=name, value=pb.Value(content=value))
    assert output_result(message.SerializeToString()) == Success(value)


@pytest.mark.parametrize("size", [1, 20, 60, 100_000])
def test_outputs_of_other_forms(size: int) -> None:
    text = "r" * size
    failed = pb.OutputCommandMessage(failure=pb.Failure(code=500, message=text))
    assert output_result(failed.SerializeToString()) == Failure(500, text)
    assert output_result(pb.OutputCommandMessage(name=text).SerializeToString()) is None
    # Protobuf allows a field twice, and joins its messages. The last content counts.
    value = pb.OutputCommandMessage(value=pb.Value(content=text.encode())).SerializeToString()
    last = pb.OutputCommandMessage(value=pb.Value(content=b"last")).SerializeToString()
    assert output_result(value + last) == Success(b"last")
    assert output_result(last + value) == Success(text.encode())


@pytest.mark.parametrize(
    "begin",
    ["", "72", "72ff", "ff", "72ffffffffffff", "7280808080808000", "72a18d060a", "7280800a0a8080"],
)
def test_invalid_outputs_have_no_value(begin: str) -> None:
    for rest in (bytes(100_000), b"\xff" * 100_000, b"", b"\xff", bytes(100)):
        assert find_value(bytes.fromhex(begin) + rest) == 0
