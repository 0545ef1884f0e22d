"""A node refuses to start with an ``lmdb`` package that uses the system's LMDB."""

import asyncio
import subprocess
import sys
from pathlib import Path

import lmdb
import pytest

from perdure import Embedded, Service
from perdure.cli.operations.diagnostics.findings import Level
from perdure.cli.operations.diagnostics.lmdb_build import check_lmdb
from perdure.core.errors import UnsupportedLmdb

shop = Service("Shop")


@shop.handler
async def count() -> int:
    return 7


@pytest.fixture
def unpatched(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lmdb, "version", lambda subpatch: (0, 9, 31, 0))


def test_bundled_library_is_accepted() -> None:
    assert list(check_lmdb()) == []


def test_doctor_reports_the_system_library(unpatched: None) -> None:
    assert [each.level for each in check_lmdb()] == [Level.CRITICAL]


def test_node_refuses_to_start(unpatched: None, tmp_path: Path) -> None:
    async def start() -> None:
        async with Embedded(tmp_path, shop):
            pass

    with pytest.raises(UnsupportedLmdb, match="pip install"):
        asyncio.run(start())


@pytest.mark.slow
def test_server_exits_before_it_starts_engine_processes(tmp_path: Path) -> None:
    program = "import lmdb, runpy; lmdb.version = lambda subpatch: (0, 9, 31, 0); "
    program += "runpy.run_module('perdure', run_name='__main__')"
    command = [sys.executable, "-c", program, "server", "--engine-processes", "2"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert done.returncode != 0 and UnsupportedLmdb.code in done.stderr
    assert list(tmp_path.iterdir()) == []
