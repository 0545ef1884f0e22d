"""Services in languages with a compiler: their own tools build them into ``.cache/``.

``make sdks``, or ``python -m tests.compatibility.conformance.sdk_builds [language ...]``, builds
and tests the services of these languages. Without arguments it takes all of them, and leaves out
those whose tools or packages are not available, except in CI. With ``--quick`` it tests each SDK
over streaming only.
"""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from tools.ci import is_ci
from tools.repository import ROOT
from tools.timings import timing_options

_SOURCES = Path(__file__).parent
_BUILDS = ROOT / ".cache" / "sdks"
_FETCH_ATTEMPTS = 3


class BuildError(Exception):
    """The tools of a language rejected the services."""


class UnavailableError(Exception):
    """A language's tools are not installed, or its packages can't be downloaded."""


@dataclass(frozen=True, slots=True)
class Toolchain:
    """Commands that run in the folder of the sources. ``{build}`` is the folder of the results."""

    # Downloads packages, and compiles nothing.
    fetch: str
    build: str
    run: str
    # Tests that need what the SDK doesn't have.
    lacks: tuple[str, ...] = ()
    has_request_response: bool = True


_MAVEN = "mvn -q -B -Dbuild.folder={build}"
_JAVA = "java -XX:TieredStopAtLevel=1 -cp {build}/classes:{build}/dependency/*"
TOOLCHAINS = {
    "go": Toolchain(
        fetch="go mod download",
        build="go build -o {build}/services .",
        run="{build}/services",
    ),
    "java": Toolchain(
        fetch=f"{_MAVEN} -U -Dmaven.main.skip -DincludeScope=runtime"
        " compile dependency:copy-dependencies",
        build=f"{_MAVEN} -o compiler:compile",
        run=f"{_JAVA} Main",
        lacks=(
            "test_empty_body",
            "test_named_signals_are_received_in_order",
            "test_terminal_error_metadata",
        ),
    ),
    "kotlin": Toolchain(
        fetch=f"{_MAVEN} -U -Dsource.folder={{build}}/none -DincludeScope=runtime"
        " compile dependency:copy-dependencies",
        build=f"{_MAVEN} -o compile",
        run=f"{_JAVA} MainKt",
        lacks=(
            "test_empty_body",
            "test_named_signals_are_received_in_order",
            "test_rejecting_awakeable_from_handler",
            "test_terminal_error_metadata",
        ),
    ),
    "rust": Toolchain(
        fetch="cargo fetch --locked",
        build="cargo build --locked --target-dir {build}/target",
        run="{build}/target/debug/services",
        lacks=(
            "test_empty_body",
            "test_ingress_client",
            "test_promise_keeps_first_result",
            "test_terminal_error_metadata",
        ),
        has_request_response=False,
    ),
}


def run_command(language: str) -> list[str]:
    """Returns the command that starts the services of a language."""
    return _split(TOOLCHAINS[language].run, language)


def build_services(language: str) -> None:
    """Builds the services of a language, unless the last build had the same sources.

    A file lock prevents parallel test processes from building at the same time.
    """
    folder = _BUILDS / language
    folder.mkdir(parents=True, exist_ok=True)
    built, sources = folder / "sources.sha256", _digest(_SOURCES / language)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if built.exists() and built.read_text() == sources:
            return
        _fetch_packages(language)
        done = _run(TOOLCHAINS[language].build, language)
        if done.returncode != 0:
            raise BuildError(f"{TOOLCHAINS[language].build!r} failed:\n{done.stdout}")
        built.write_text(sources)


def _fetch_packages(language: str) -> None:
    """Downloads the packages that a build needs. Registries fail now and then, so it retries."""
    command = TOOLCHAINS[language].fetch
    # Java takes all libraries of this folder, so none of an earlier build may stay.
    shutil.rmtree(_BUILDS / language / "dependency", ignore_errors=True)
    for attempt in range(1, _FETCH_ATTEMPTS + 1):
        done = _run(command, language)
        if done.returncode == 0:
            return
        print(f"attempt {attempt} of {command!r} failed", flush=True)
    raise UnavailableError(f"{command!r} failed:\n{done.stdout}")


def _digest(folder: Path) -> str:
    digest = hashlib.sha256()
    for path in sorted(path for path in folder.rglob("*") if path.is_file()):
        digest.update(f"{path.relative_to(folder)}\0{path.stat().st_size}\0".encode())
        digest.update(path.read_bytes())
    return digest.hexdigest()


def _split(command: str, language: str) -> list[str]:
    return [word.format(build=_BUILDS / language) for word in command.split()]


def _run(command: str, language: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        _split(command, language),
        cwd=_SOURCES / language,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )


def _check_tools(language: str) -> None:
    toolchain = TOOLCHAINS[language]
    for tool in (toolchain.build.split()[0], toolchain.run.split()[0]):
        if "{" not in tool and shutil.which(tool) is None:
            raise UnavailableError(f"{tool} is not installed")


def _test(language: str, options: list[str]) -> bool:
    """Runs the tests that use services in this language, and returns whether they pass."""
    # The ids of the admin API's tests contain paths, and one of them matches "go-".
    selected = " and not ".join([f"{language}-", "/handlers/", *TOOLCHAINS[language].lacks])
    command = [sys.executable, "-m", "pytest", "--quiet", "--numprocesses", "2"]
    command += ["--dist", "loadfile", "tests/compatibility/conformance", "-k", selected, *options]
    command += timing_options(f"sdks-{language}")
    environment = {**os.environ, "SDKS": language}
    return subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode == 0


def main(arguments: list[str]) -> int:
    """Tests the languages, or all that are available. Returns the exit code."""
    languages = [argument for argument in arguments if argument != "--quick"]
    options = ["-m", "not long"] if "--quick" in arguments else []
    unknown = set(languages) - TOOLCHAINS.keys()
    if unknown:
        print(f"no services in {', '.join(unknown)}; there are some in {', '.join(TOOLCHAINS)}")
        return 2
    left_out: list[str] = []
    failed: list[str] = []
    for language in languages or TOOLCHAINS:
        print(f"--- {language}", flush=True)
        try:
            _check_tools(language)
            build_services(language)
        except UnavailableError as error:
            (failed if languages or is_ci() else left_out).append(f"{language}: {error}")
        except BuildError as error:
            failed.append(f"{language}: {error}")
        else:
            if not _test(language, options):
                failed.append(f"{language}: see the tests above")
    for title, reasons in (("left out", left_out), ("failed", failed)):
        for reason in reasons:
            print(f"--- {title}: {reason}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
