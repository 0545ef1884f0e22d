"""Runs the SDK, embedding and Django tests on other Python versions: ``make test-pythons``.

By default, these are the oldest and the newest version among the classifiers in pyproject.toml.
The container image's version runs only the tests that depend most on asyncio's internals.
``--quick`` runs the fast tests of the SDK and of sagas, on the newest version only.

An interpreter on PATH is preferred. Otherwise, micromamba installs one from conda-forge.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from tools.ci import is_ci
from tools.environments import install
from tools.repository import ROOT
from tools.timings import timing_options

_FOLDERS = ("tests/sdk", "tests/embed", "tests/features", "tests/integrations/frameworks")
_SAGA_TESTS = (
    "tests/features/test_sagas.py",
    "tests/sdk/runtime/test_asyncio_internals.py",
    "tests/sdk/runtime/test_cancel_origins.py",
    "tests/sdk/runtime/test_cancellation.py",
    "tests/sdk/runtime/test_failures.py",
    "tests/sdk/runtime/test_pending.py",
    "tests/sdk/runtime/test_saga_scopes.py",
    "tests/sdk/runtime/test_waiting.py",
)
_QUICK_TESTS = ("tests/sdk", "tests/features/test_sagas.py")
# The type checkers are configured for a fixed version, whichever interpreter runs them.
_IGNORED = "tests/sdk/test_typing.py"
_ENVIRONMENTS = ROOT / ".venv" / "pythons"
_SHOW_VERSION = "import sys; print('%d.%d' % sys.version_info[:2], sys.executable)"


class UnavailableError(Exception):
    """No interpreter of the requested version could be found or installed."""


def default_tests() -> dict[str, tuple[str, ...]]:
    """Returns the paths to test on the image's, the oldest and the newest supported version."""
    minors = re.findall(r'Python :: 3\.(\d+)"', (ROOT / "pyproject.toml").read_text())
    oldest, newest = (f"3.{choose(map(int, minors))}" for choose in (min, max))
    return {image_version(): _SAGA_TESTS, oldest: _FOLDERS, newest: _FOLDERS}


def image_version() -> str:
    """Returns the version of Python in the container image."""
    dockerfile = (ROOT / "deploy" / "Dockerfile").read_text()
    (version,) = set[str](re.findall(r"^FROM python:(3\.\d+)", dockerfile, re.MULTILINE))
    return version


def find_interpreter(version: str) -> str:
    """Returns the path of an interpreter, installing one if necessary."""
    prefix = _ENVIRONMENTS / f"conda-{version}"
    installed = prefix / "bin" / "python"
    for candidate in (f"python{version}", "python3", str(installed)):
        if found := _interpreter_of(candidate, version):
            return found
    if shutil.which("micromamba") is None:
        raise UnavailableError(f"neither python{version} nor micromamba is on PATH")
    command = ["micromamba", "create", "--yes", "--quiet", "--prefix", str(prefix)]
    command += ["--override-channels", "--channel", "conda-forge", f"python={version}"]
    subprocess.run(command, check=False)
    if found := _interpreter_of(str(installed), version):
        return found
    raise UnavailableError(f"python{version} is not on PATH, and micromamba could not install it")


def _interpreter_of(command: str, version: str) -> str | None:
    """Runs the command to check its version, because a pyenv shim may exist but not work."""
    if shutil.which(command) is None:
        return None
    done = subprocess.run(
        [command, "-c", _SHOW_VERSION], capture_output=True, text=True, check=False
    )
    found, _, path = done.stdout.strip().partition(" ")
    return path if found == version else None


def _run(version: str, paths: tuple[str, ...], options: list[str]) -> tuple[bool, str]:
    """Tests one version. Returns whether the outcome is acceptable, and a summary."""
    if version == f"{sys.version_info.major}.{sys.version_info.minor}":
        return True, "covered by the other targets"
    try:
        interpreter = find_interpreter(version)
    except UnavailableError as error:
        return not is_ci(), f"NOT TESTED: {error}"
    print(f"Testing on Python {version} ({interpreter})", flush=True)
    requirements = ("--editable", ".[django]", "--group", "sdk-tests")
    try:
        python = install(_ENVIRONMENTS / version, interpreter, *requirements)
    except subprocess.CalledProcessError:
        return False, "FAILED: the dependencies could not be installed"
    has_paths = any(Path(option.partition("::")[0]).exists() for option in options)
    command = [str(python), "-m", "pytest", "--ignore", _IGNORED]
    command += [*timing_options(f"test-pythons-{version}"), *options]
    passed = subprocess.run([*command, *(() if has_paths else paths)], check=False).returncode == 0
    return passed, "passed" if passed else "FAILED"


def main() -> int:
    """Tests each version, prints a summary, and returns the exit code."""
    parser = argparse.ArgumentParser(
        description=__doc__, epilog="Other options go to pytest.", allow_abbrev=False
    )
    parser.add_argument("--versions", nargs="+", metavar="VERSION")
    parser.add_argument("--quick", action="store_true")
    arguments, pytest_options = parser.parse_known_args()
    os.chdir(ROOT)
    tests = dict.fromkeys(arguments.versions, _FOLDERS) if arguments.versions else default_tests()
    if arguments.quick:
        tests = dict.fromkeys(arguments.versions or [*tests][-1:], _QUICK_TESTS)
        pytest_options += ["--suite", "test"]
    results = {version: _run(version, paths, pytest_options) for version, paths in tests.items()}
    for version, (_, summary) in results.items():
        print(f"Python {version}: {summary}")
    return 0 if all(is_acceptable for is_acceptable, _ in results.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
