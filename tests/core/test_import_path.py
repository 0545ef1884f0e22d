"""Child processes can import perdure even if only their parent's ``sys.path`` leads to it."""

import os
import subprocess
import venv
from pathlib import Path

import msgspec
import pytest

import perdure

pytestmark = pytest.mark.slow

ROOTS = [str(Path(module.__file__).parents[1]) for module in (perdure, msgspec)]
PARENT = f"""
import sys
sys.path += {ROOTS}
from perdure.core.processes.child_process import start_child

code = "import os, msgspec, perdure; print(os.environ['PYTHONPATH'])"
sys.exit(start_child([sys.executable, "-P", "-c", code]).join())
"""


@pytest.mark.parametrize("is_installed", [False, True])
def test_python_path_is_extended_only_if_necessary(tmp_path: Path, is_installed: bool) -> None:
    venv.create(tmp_path, symlinks=True)
    if is_installed:
        (packages,) = tmp_path.glob("lib/*/site-packages")
        (packages / "editable.pth").write_text("\n".join(ROOTS))
    command, variables = [tmp_path / "bin/python", "-c", PARENT], os.environ | {"PYTHONPATH": "own"}
    output = subprocess.check_output(command, cwd=tmp_path, env=variables, text=True)
    added = [] if is_installed else dict.fromkeys(ROOTS)
    assert output.strip().split(os.pathsep) == ["own", *added]
