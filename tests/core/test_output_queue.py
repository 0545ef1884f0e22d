"""Output that nobody reads is dropped and counted, and never blocks its writer."""

import os
from pathlib import Path

import pytest

from perdure.core.output_queue import OutputQueue
from perdure.core.processes.memory import parse_memory


@pytest.mark.parametrize("is_blocking", [True, False])
def test_stuck_reader_costs_only_whole_lines(is_blocking: bool) -> None:
    reader, writer = os.pipe()
    os.set_blocking(writer, is_blocking)
    queue = OutputQueue(writer, bytes_max=10_000)
    for number in range(5_000):
        queue.write(b"%099d\n" % number)
    assert queue.dropped_lines > 0
    with open(reader, "rb") as lines:
        kept = [lines.readline() for _ in range(5_000 - queue.dropped_lines)]
    assert kept == sorted(kept) and {len(line) for line in kept} == {100}
    os.close(writer)


def test_closed_pipe_is_not_an_error() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    queue = OutputQueue(writer)
    queue.write(b"one\ntwo\n")
    queue.wait_written()
    assert queue.dropped_lines == 2
    os.close(writer)


def test_file_is_written_immediately(tmp_path: Path) -> None:
    with (tmp_path / "log").open("wb") as file:
        OutputQueue(file.fileno(), bytes_max=1).write(b"one\n")
        assert (tmp_path / "log").read_bytes() == b"one\n"


def test_memory_needs_a_unit() -> None:
    sizes = [parse_memory(text) for text in ("500MB", "1.5 GiB", "512Mi", "2g", "7B")]
    assert sizes == [500 * 10**6, 3 << 29, 512 << 20, 2 * 10**9, 7]
    for text in ("512", "0MB", "-1GB", "lots"):
        with pytest.raises(ValueError, match="such as"):
            parse_memory(text)
