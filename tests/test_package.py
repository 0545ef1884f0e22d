"""The wheel that is built from the source distribution contains all modules."""

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from tools.repository import PACKAGES, ROOT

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


def _expected(checkout: Path) -> set[str]:
    names = {
        f"perdure/{path.relative_to(checkout).as_posix()}"
        for room in PACKAGES
        for pattern in ("*.py", "*.pyi", "*.proto")
        for path in (checkout / room).rglob(pattern)
    }
    names |= {
        f"perdure/{path.relative_to(checkout).as_posix()}"
        for path in (checkout / "admin/ui/static").rglob("*.*")
    }
    names |= {
        f"perdure/admin/ui/manual/{path.relative_to(checkout / 'docs').as_posix()}"
        for pattern in ("*.md", "errors/*.md", "python/*.md")
        for path in (checkout / "docs").glob(pattern)
    }
    names |= {
        path.relative_to(checkout / "src").as_posix()
        for path in (checkout / "src/perdure/django").rglob("*.py")
    }
    return names | {"perdure/__init__.py", "perdure/__main__.py", "perdure/py.typed"}


@pytest.mark.slow
def test_wheel_from_source_distribution_holds_every_module(tmp_path: Path) -> None:
    checkout = tmp_path / "checkout"
    copy_checkout(checkout)
    archive = build("build_sdist", checkout, tmp_path / "sdist")
    unpacked = tmp_path / "unpacked"
    unpacked.mkdir()
    # The module ``tarfile`` has no safe extraction in the first releases of Python 3.11.
    subprocess.run(["tar", "-xf", archive, "-C", unpacked], check=True)
    (source,) = unpacked.iterdir()
    wheel = build("build_wheel", source, tmp_path / "wheel")
    with zipfile.ZipFile(wheel) as content:
        names = set(content.namelist())
        metadata = {Path(name).name: name for name in names if ".dist-info/" in name}
        top_level = content.read(metadata["top_level.txt"]).decode().split()
        entry_points = content.read(metadata["entry_points.txt"]).decode()
    assert {name for name in names if name.startswith("perdure/")} >= _expected(checkout)
    assert all(name.startswith("perdure") for name in names), sorted(names)
    assert top_level == ["perdure"]
    assert "perdure = perdure.__main__:main" in entry_points
    assert {"LICENSE", "NOTICE"} <= set(metadata)


@pytest.mark.slow
def test_compile_variable_is_accepted_and_reported(tmp_path: Path) -> None:
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "example"\nversion = "1"\n')
    result = subprocess.run(
        [sys.executable, ROOT / "setup.py", "--version"],
        cwd=tmp_path,
        env={**os.environ, "PERDURE_COMPILE": "1"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert "PERDURE_COMPILE no longer has an effect" in result.stderr
