"""Builds the source archive and the wheel from a copy of the checkout."""

import subprocess
import sys
from pathlib import Path

from tools.repository import ROOT

_BUILD = """
import sys
from setuptools import build_meta
print(getattr(build_meta, sys.argv[1])(sys.argv[2]))
"""


def build(hook: str, source: Path, target: Path) -> Path:
    """Calls a hook of setuptools, such as ``build_wheel``, and returns the file that it made."""
    target.mkdir(exist_ok=True)
    result = subprocess.run(
        [sys.executable, "-c", _BUILD, hook, str(target)],
        cwd=source,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return target / result.stdout.splitlines()[-1]


def copy_checkout(target: Path) -> None:
    """Copies the files that git knows, because a build writes into its source folder."""
    files = subprocess.run(
        ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT,
        capture_output=True,
        check=True,
    ).stdout.split(b"\0")
    for raw in filter(None, files):
        source, copy = ROOT / raw.decode(), target / raw.decode()
        if not source.is_symlink() and not source.exists():
            continue
        copy.parent.mkdir(parents=True, exist_ok=True)
        if source.is_symlink():
            copy.symlink_to(source.readlink())
        else:
            copy.write_bytes(source.read_bytes())
