"""Builds the release in ``dist/``, and tries it: ``make release``.

The source archive and the wheel are each installed into a new environment. There, the program of
README.md has to pass its own test.
"""

import re
import subprocess
import sys
import tempfile
import venv
from pathlib import Path

from tools.distributions import build, copy_checkout
from tools.repository import ROOT


def main() -> int:
    """Builds and tries both files, and prints their paths."""
    target = ROOT / "dist"
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        checkout, unpacked = folder / "checkout", folder / "unpacked"
        copy_checkout(checkout)
        print("Building the source archive, and the wheel from it")
        archive = build("build_sdist", checkout, target)
        unpacked.mkdir()
        _run("tar", "-xf", archive, "-C", unpacked)
        (source,) = unpacked.iterdir()
        wheel = build("build_wheel", source, target)
        _run(sys.executable, "-m", "twine", "check", "--strict", archive, wheel)
        for file in (archive, wheel):
            _try(file, folder / file.suffix)
    print(f"Ready to publish:\n  {archive}\n  {wheel}")
    return 0


def _try(file: Path, folder: Path) -> None:
    print(f"Installing {file.name} into a new environment, and running the test of README.md")
    venv.create(folder / "venv", with_pip=True)
    python = folder / "venv/bin/python"
    _run(python, "-m", "pip", "install", "--quiet", f"{file}[server]", "pytest")
    *_, shop, test = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    (folder / "shop.py").write_text(shop)
    (folder / "test_shop.py").write_text(test)
    _run(python, "-m", "perdure", "version", cwd=folder)
    _run(python, "-m", "pytest", "--quiet", cwd=folder)


def _run(*command: str | Path, cwd: Path | None = None) -> None:
    subprocess.run(command, cwd=cwd, check=True)


if __name__ == "__main__":
    sys.exit(main())
