"""Creates additional virtual environments with uv, which is much faster at this than pip."""

import ast
import os
import subprocess
import sys
from functools import cache
from pathlib import Path

from tools.repository import ROOT

# `make test-newest` sets the variable to an empty file.
_CONSTRAINTS = ROOT / os.environ.get("CONSTRAINTS", "constraints.txt")
# uv doesn't read pip's configuration, so these settings are passed on as environment variables.
_PIP_SETTINGS = {
    "index-url": "UV_DEFAULT_INDEX",
    "extra-index-url": "UV_INDEX",
    "find-links": "UV_FIND_LINKS",
    "cert": "SSL_CERT_FILE",
    "timeout": "UV_HTTP_TIMEOUT",
    "default-timeout": "UV_HTTP_TIMEOUT",
}


def install(folder: Path, interpreter: str | Path, *requirements: str | Path) -> Path:
    """Installs the pinned versions of packages in a virtual environment, creating it if necessary.

    Returns the path of the environment's interpreter.
    """
    python = folder / "bin" / "python"
    if not python.exists():
        run_uv("venv", "--clear", "--no-project", "--python", interpreter, folder)
    pins = ("--constraints", _CONSTRAINTS, "--build-constraints", _CONSTRAINTS)
    run_uv("pip", "install", "--python", python, *pins, *requirements)
    return python


def run_uv(*arguments: str | Path) -> None:
    """Runs uv with the package indexes and certificates that pip is configured to use."""
    command = [sys.executable, "-m", "uv", "--quiet", "--no-python-downloads", *arguments]
    subprocess.run(command, env={**_pip_settings(), **os.environ}, check=True)


@cache
def _pip_settings() -> dict[str, str]:
    command = [sys.executable, "-m", "pip", "config", "list"]
    lines = subprocess.run(command, capture_output=True, text=True, check=False).stdout.splitlines()
    configured = dict(line.split("=", 1) for line in lines)
    variables = {}
    for section in ("global", "install", ":env:"):  # in order of increasing precedence
        for name, variable in _PIP_SETTINGS.items():
            if value := configured.get(f"{section}.{name}"):
                separator = "," if name == "find-links" else " "
                variables[variable] = separator.join(ast.literal_eval(value).split())
    return variables
