"""Layout of tables: long cells must not spoil the other rows."""

import fcntl
import os
import pty
import struct
import sys
import termios

import pytest
from rich.cells import cell_len

from perdure.cli.output import emit_facts, emit_table
from perdure.cli.table_layout import align, cut, fit

ID = "inv_10U5JVn6vl7c0lZIVtTDbplh5bCBmynEHf"
PAGE = "<p>Bad gateway</p>" * 200


def test_long_cell_is_cut_to_line_of_terminal() -> None:
    table = [["ID", "NOTE", "CREATED"], [ID, PAGE, "2026-01-02T03:04:05.000Z"], [ID, "", ""]]
    lines = align(fit(table, 160), 160)
    assert (len(lines[1]), lines[2]) == (160, ID)
    assert lines[1].startswith(f"{ID}  <p>Bad gateway</p>") and "…  2026" in lines[1]
    assert lines[0].index("CREATED") == lines[1].index("2026")


def test_table_that_fits_is_unchanged() -> None:
    table = [["NAME", "VALUE"], ["a", "b" * 90]]
    assert fit(table, 120) == table


def test_ids_and_times_are_whole_on_narrow_terminal() -> None:
    table = [["NOTE", "ID", "CREATED"], [PAGE, ID, "2026-01-02T03:04:05.000Z"]]
    note, id, created = fit(table, 40)[1]
    assert (len(note), id, created) == (40, ID, "2026-01-02T03:04:05.000Z")


def test_sentence_is_cut_further_if_row_then_fits() -> None:
    table = [["ID", "CREATED", "NOTE"], [ID, "2026-01-02T03:04:05.000Z", "retry 2: " + PAGE]]
    assert [cell_len(line) for line in align(fit(table, 80), 80)][1] == 80
    assert fit(table, 79)[1][:2] == table[1][:2]
    assert cell_len(fit(table, 70)[1][2]) == 40  # it takes two lines anyway


def test_wide_characters_count_twice() -> None:
    table = [["NOTE", "B"], ["失敗" * 100, "x"], ["ok", "y"]]
    _, failed, fine = align(fit(table, 80), 80)
    assert 78 <= cell_len(failed) <= 80
    assert cell_len(failed[: failed.index("x")]) == fine.index("y")


def test_pipe_gets_whole_cells_without_padding() -> None:
    lines = align([["NOTE", "ID"], [PAGE, "1"], ["short", "2"]])
    assert lines == ["NOTE   ID", f"{PAGE}  1", "short  2"]


def test_cut_keeps_beginning() -> None:
    assert cut([["abcdef", "abcd"]], 4) == [["abc…", "abcd"]]


def test_cut_table_names_json_option(capsys: pytest.CaptureFixture[str]) -> None:
    emit_table(["ID", "NOTE"], [["1", PAGE]], cell_width_max=10)
    shown = capsys.readouterr()
    assert shown.out == "ID  NOTE\n1   <p>Bad ga…\n"
    assert "Use --json" in shown.err
    emit_table(["ID", "NOTE"], [["1", PAGE]])
    shown = capsys.readouterr()
    assert (shown.out.splitlines()[1], shown.err) == (f"1   {PAGE}", "")


def test_terminal_width_is_respected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("COLUMNS", raising=False)
    master, terminal = pty.openpty()
    fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", 50, 100, 0, 0))
    with os.fdopen(terminal, "w") as output:
        monkeypatch.setattr(sys, "stdout", output)
        monkeypatch.setattr(sys, "__stdout__", output)
        emit_table(["ID", "NOTE"], [["1", PAGE]])
        emit_facts([("id", "1"), ("note", PAGE)])
        output.flush()
        shown = b""
        while shown.count(b"\n") < 4:
            shown += os.read(master, 65536)
    os.close(master)
    _, row, _, fact = shown.decode().splitlines()
    assert (len(row), len(fact)) == (100, 602)  # a fact may have six lines
