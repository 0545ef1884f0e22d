"""The page of the chat example is the one that its source makes."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tests.system.ui.running_chat import EXAMPLE


@pytest.mark.slow
def test_page_is_built_from_its_source(tmp_path: Path) -> None:
    source = tmp_path / "source"
    shutil.copytree(EXAMPLE / "source", source, ignore=shutil.ignore_patterns("node_modules"))
    tools = Path(sys.executable).parent
    install = [tools / "npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"]
    for command in (install, [tools / "node", "build.js", tmp_path]):
        done = subprocess.run(command, cwd=source, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
    for name in ("chat.js", "LICENSES.txt"):
        assert (tmp_path / name).read_bytes() == (EXAMPLE / "page" / name).read_bytes(), name
