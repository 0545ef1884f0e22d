"""Provides the programs that tests need, from the PATH or from conda-forge."""

import shutil
import subprocess
from pathlib import Path

import pytest


def find_program(name: str, package: str, folder: Path) -> Path:
    """Returns the path of a program. If it is missing, ``package`` is installed in ``folder``."""
    if path := shutil.which(name):
        return Path(path)
    if (path := shutil.which("micromamba")) is None:
        pytest.skip(f"needs {name}, or micromamba to install it")
    command = [path, "create", "--yes", "--quiet", "--prefix", folder / "programs"]
    command += ["--root-prefix", folder / "packages", "--override-channels"]
    command += ["--channel", "conda-forge", package]
    made = subprocess.run(command, capture_output=True, text=True)
    assert made.returncode == 0, made.stderr
    return folder / "programs" / "bin" / name
