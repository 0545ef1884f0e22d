"""Logs of earlier releases give the same tables as they did there.

If this fails, the present code applies records in another way than a release that may run beside
it: docs/contributing.md explains how to change what ``apply`` does.
"""

import subprocess
import sys
from pathlib import Path
from typing import get_args

import pytest
from tests.engine.engine_harness import Logged
from tests.engine.recorded_logs import RECORDINGS, apply_again, read
from tools.repository import ROOT

from perdure.engine.commands.commands import Effects, decode_command
from perdure.engine.commands.effects import Effect
from perdure.engine.state_machine import Origin
from perdure.engine.tables.table_rows import TableId
from perdure.node.snapshots.formats.table_digest import normalize_row

_NEWEST = max(RECORDINGS, key=lambda path: [int(n) for n in path.name.split(".") if n.isdecimal()])


@pytest.mark.long
@pytest.mark.parametrize(
    "recording",
    [
        pytest.param(path, id=path.name, marks=() if path == _NEWEST else pytest.mark.slow)
        for path in RECORDINGS
    ],
)
def test_log_of_earlier_release_gives_same_tables(recording: Path) -> None:
    for number, log in enumerate(read(recording)):
        records = [
            Logged(now_ms, payload, Origin(*origin) if origin else None)
            for now_ms, payload, origin in log.records
        ]
        for found, recorded in zip(
            apply_again(log.partition, log.partition_count, records),
            (log.rows, log.deleted),
            strict=True,
        ):
            if recorded is not None:
                rows = {key: normalize_row(row) for key, row in found.items()}
                expected = {key: normalize_row(row) for key, row in recorded}
                differing = sorted(
                    key for key in {*rows, *expected} if rows.get(key) != expected.get(key)
                )
                assert not differing, f"log {number}: {differing[:3]}"


@pytest.mark.long
def test_recording_covers_all_kinds_of_rows_and_effects(tmp_path: Path) -> None:
    recording = tmp_path / "logs.msgpack.xz"
    command = [sys.executable, "-m", "tests.engine.log_recorder", recording]
    subprocess.run(command, cwd=ROOT, check=True)
    logs = read(recording)
    tables = {key[0] for log in logs for key, _ in (*log.rows, *(log.deleted or ()))}
    assert tables == {*TableId} - {TableId.META, TableId.INVOKED}
    commands = (decode_command(payload) for log in logs for _, payload, _ in log.records)
    batches = (command.effects for command in commands if isinstance(command, Effects))
    assert {type(effect) for batch in batches for effect in batch} == {*get_args(Effect)}
