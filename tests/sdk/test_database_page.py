"""docs/python/databases.md works as written."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

PAGE = Path(__file__).parents[2] / "docs/python/databases.md"


@pytest.mark.long
def test_page_works_as_written(tmp_path: Path) -> None:
    blocks = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    # "pruning" and "opener" are only excerpts.
    names = ("shop", "create_tables", "pruning", "opener", "test_shop", "orders", "test_orders")
    for name, block in zip(names, blocks, strict=True):
        (tmp_path / f"{name}.py").write_text(block)
    for command in (["create_tables.py"], ["-m", "pytest", "-W", "error"]):
        done = subprocess.run(
            [sys.executable, *command], cwd=tmp_path, capture_output=True, text=True, timeout=120
        )
        assert done.returncode == 0, done.stdout + done.stderr
    assert "2 passed" in done.stdout
