"""Runs the suite against perdure and the reference server, and lists the differences.

``make compat``, or ``python -m tests.compatibility.conformance.compare [pytest's arguments]``. A
test that only perdure passes needs a mark ``differs`` with a reason from docs/compatibility.md. The
exit code is 1 if perdure fails a test, if such a mark is missing, or if both servers pass a marked
test.

Both runs have a network namespace of their own, with nothing but loopback: the reference server
asks the internet for newer releases, whatever its settings. This needs Linux, unshare and ip.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import xml.etree.ElementTree as ElementTree
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from tests.compatibility.conformance.services import ROOT, install_packages

_FOLDER = Path(__file__).parent
# Removed from the environment of perdure, which would read them as its settings.
_REFERENCE_VARIABLES = ("PERDURE_UNDER_TEST", "PERDURE_REFERENCE_SERVER")
_ALL_PASSED, _SOME_FAILED = 0, 1
_ISOLATED = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"']


@dataclass(frozen=True, slots=True)
class Outcome:
    """Outcome of a test, with the reason of its ``differs`` mark.

    If a difference ``is_sometimes`` only, both servers may pass the test.
    """

    has_passed: bool
    reason: str | None
    is_sometimes: bool = False


Outcomes = dict[str, Outcome]


def read_report(path: Path) -> Outcomes:
    """Reads the outcomes of all tests from a JUnit report."""
    outcomes: Outcomes = {}
    for case in ElementTree.parse(path).iter("testcase"):
        name = f"{case.get('classname', '').rpartition('.')[2]}::{case.get('name')}"
        properties = {each.get("name"): each.get("value") for each in case.iter("property")}
        has_passed = all(case.find(tag) is None for tag in ("failure", "error", "skipped"))
        outcomes[name] = Outcome(has_passed, properties.get("differs"), "sometimes" in properties)
    return outcomes


def compare(perdure: Outcomes, reference: Outcomes) -> tuple[str, bool]:
    """Returns the differences as text, and whether all of them are intended."""
    failed = [name for name, outcome in perdure.items() if not outcome.has_passed]
    only_perdure = {
        name: outcome.reason
        for name, outcome in perdure.items()
        if outcome.has_passed and not (name in reference and reference[name].has_passed)
    }
    unmarked = [name for name, reason in only_perdure.items() if reason is None]
    reasons = Counter(reason for reason in only_perdure.values() if reason is not None)
    wrongly_marked = [
        name
        for name, outcome in perdure.items()
        if outcome.reason is not None and not outcome.is_sometimes
        if outcome.has_passed and name not in only_perdure
    ]
    passed_by_both = sum(outcome.has_passed for outcome in perdure.values()) - len(only_perdure)
    lines = [f"{len(perdure)} tests; both servers pass {passed_by_both}."]
    lines += [f"  intended difference ({count}): {reason}" for reason, count in reasons.items()]
    for title, names in (
        ("perdure fails", failed),
        ("only perdure passes, without a `differs` mark", unmarked),
        ("both servers pass, despite a `differs` mark", wrongly_marked),
    ):
        lines += [f"{title}:", *(f"  {name}" for name in names)] if names else []
    return "\n".join(lines), bool(perdure) and not (failed or unmarked or wrongly_marked)


def find_reference() -> str:
    """Returns the reference server's binary: PERDURE_REFERENCE_SERVER, or one from npm."""
    binary = os.environ.get("PERDURE_REFERENCE_SERVER")
    if binary:
        return binary
    folder = _FOLDER / "reference"
    install_packages(folder)
    packages = (folder / "node_modules" / "@restatedev").glob("restate-server-*/bin/restate-server")
    return str(next(packages))


def _run_suite(server: str, report: Path, arguments: list[str]) -> Outcomes:
    environment = {
        name: value for name, value in os.environ.items() if name not in _REFERENCE_VARIABLES
    }
    if server == "reference":
        values = ("reference", find_reference())
        environment |= dict(zip(_REFERENCE_VARIABLES, values, strict=True))
    # Failures of the reference server are differences, which ``compare`` lists.
    is_quiet = server == "reference" and not arguments
    output = ["--tb=no", "-rN"] if is_quiet else ["--tb=short"]
    if server == "reference":  # connections of failed tests end while others run
        output += ["-W", "ignore::pytest.PytestUnraisableExceptionWarning"]
    command = [*_ISOLATED, "sh", sys.executable, "-m", "pytest", "-q", *output]
    # The demo among the examples starts perdure itself.
    command += [
        f"--junitxml={report}",
        "--deselect",
        "tests/compatibility/conformance/test_examples.py",
    ]
    command += arguments
    if not any(Path(each.partition("::")[0]).exists() for each in arguments):
        command.append(str(_FOLDER))
    print(f"--- {server}", flush=True)
    done = subprocess.run(command, cwd=ROOT, env=environment, check=False)
    if done.returncode not in (_ALL_PASSED, _SOME_FAILED):
        sys.exit(f"pytest ended with {done.returncode}")
    return read_report(report)


def main(arguments: list[str]) -> int:
    if not (shutil.which("unshare") and shutil.which("ip")):
        sys.exit("the comparison needs network namespaces: Linux with the commands unshare and ip")
    # Before the tests lose their way to the registry.
    install_packages()
    install_packages(_FOLDER / "cli")
    with tempfile.TemporaryDirectory() as directory:
        reference, perdure = (
            _run_suite(server, Path(directory) / f"{server}.xml", arguments)
            for server in ("reference", "perdure")
        )
    text, is_as_intended = compare(perdure, reference)
    print(text)
    return 0 if is_as_intended else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
