"""Installs the other systems: a Python environment, and programs from conda-forge."""

import shutil
import subprocess
import sys

from bench.processes import CACHE, ROOT, SystemUnavailable

_ENVIRONMENT = CACHE / "peers"
_REQUIREMENTS = ROOT / "bench" / "peers.txt"
PYTHON = _ENVIRONMENT / "bin" / "python"


def install() -> None:
    """Installs the packages in ``bench/peers.txt``, again whenever that file has changed.

    All systems must use the same interpreter, so a change of interpreter also reinstalls them.
    """
    stamp, requirements = _ENVIRONMENT / "installed", _REQUIREMENTS.read_text()
    wanted = f"{sys.base_prefix}\n{sys.version}\n{requirements}"
    if stamp.exists() and stamp.read_text() == wanted:
        return
    steps = [
        [sys.executable, "-m", "venv", "--clear", str(_ENVIRONMENT)],
        [str(PYTHON), "-m", "pip", "install", "--quiet", "-r", str(_REQUIREMENTS)],
    ]
    for step in steps:
        if subprocess.run(step).returncode:
            raise SystemUnavailable(f"pip can't install {', '.join(requirements.split())}")
    stamp.write_text(wanted)


def find_or_install(program: str, package: str) -> str:
    """Returns the path of a program. If it is missing, micromamba installs its package."""
    own = CACHE / program
    found = shutil.which(program) or shutil.which(program, path=str(own / "bin"))
    if found:
        return found
    if not shutil.which("micromamba"):
        raise SystemUnavailable(f"neither {program} nor micromamba is installed")
    command = ["micromamba", "create", "--yes", "--quiet", "--prefix", str(own)]
    if subprocess.run([*command, "--channel", "conda-forge", package]).returncode:
        raise SystemUnavailable(f"micromamba can't install {package}")
    return str(own / "bin" / program)
