"""``make generate`` runs every test that can update its expected output."""

from tests.support.syntax import python_files
from tools.generate import REWRITING_TESTS
from tools.repository import ROOT

_OPTION = "--rewrite"


def test_all_tests_that_rewrite_files_are_listed() -> None:
    modules = [
        path.relative_to(ROOT).as_posix()
        for path in python_files("tests")
        if f'getoption("{_OPTION}")' in path.read_text()
    ]
    assert modules
    missing = [
        name for name in modules if not name.startswith((*REWRITING_TESTS, "tests/system/budgets"))
    ]
    assert not missing, "add these to REWRITING_TESTS in tools/generate.py"
    assert all((ROOT / name).exists() for name in REWRITING_TESTS)
