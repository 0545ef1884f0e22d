"""With ``--divide-modules``, a parallel run imports each module once and reports as usual."""

import os
import subprocess
import sys

import pytest
from tools.repository import ROOT

pytestmark = pytest.mark.slow

_MODULE = """
with open("imports.txt", "a") as imports:
    print(__name__, file=imports)

def test_first(): ...

def test_second(): ...
"""
_NAMES = [f"test_{letter}" for letter in "abcde"]


@pytest.fixture
def project(tmp_path):
    for name in _NAMES:
        (tmp_path / f"{name}.py").write_text(_MODULE)
    return tmp_path


def run_divided(folder, *options):
    plugins = ["-p", "xdist.plugin", "-p", "tests.support.parallel"]
    return subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, "--divide-modules", "-n", "2", *options],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
    )


@pytest.mark.parametrize(
    ("options", "names"),
    [([], _NAMES), (["-n", "0"], _NAMES), (["test_b.py"], ["test_b"])],
    ids=["all", "without-workers", "idle-worker"],
)
def test_each_module_is_imported_and_run_once(project, options, names):
    done = run_divided(project, "--junitxml=report.xml", *options)

    assert done.returncode == 0
    assert sorted((project / "imports.txt").read_text().split()) == names
    assert f" {2 * len(names)} passed in" in done.stdout
    assert "[100%]" in done.stdout
    assert (project / "report.xml").read_text().count("<testcase") == 2 * len(names)


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("def test_failure(): assert 1 + 1 == 3", "1 failed, 8 passed"),
        ("import missing", "No module named 'missing'"),
        ("import os\ndef test_crash(): os._exit(0)", "crashed while running"),
        ("import os\nos._exit(0)", "crashed"),
        ("def test_interrupt(): raise KeyboardInterrupt", "keyboard-interrupt"),
    ],
    ids=["failure", "import-error", "crash", "crash-on-import", "interrupt"],
)
def test_problem_in_one_worker_fails_the_run(project, source, message):
    (project / "test_b.py").write_text(source)

    done = run_divided(project)

    assert done.returncode in (pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.INTERRUPTED)
    assert message in done.stdout
