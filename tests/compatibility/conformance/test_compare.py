"""Comparison of two servers' test results, and the reasons of intended differences."""

import ast
import re
from pathlib import Path

import pytest
from tests.compatibility.conformance.compare import Outcome, Outcomes, compare, read_report
from tests.support.syntax import nodes

PASSED, FAILED = Outcome(True, None), Outcome(False, None)
MARKED_PASSED, MARKED_FAILED = Outcome(True, "a reason"), Outcome(False, "a reason")
SOMETIMES_PASSED = Outcome(True, "a race", is_sometimes=True)


@pytest.mark.parametrize(
    ("perdure", "reference", "is_as_intended", "expected"),
    [
        ({"a": PASSED}, {"a": PASSED}, True, "both servers pass 1"),
        ({"a": FAILED}, {"a": PASSED}, False, "perdure fails:\n  a"),
        ({"a": FAILED}, {"a": FAILED}, False, "perdure fails:\n  a"),
        (
            {"a": PASSED},
            {"a": FAILED},
            False,
            "only perdure passes, without a `differs` mark:\n  a",
        ),
        ({"a": PASSED}, {}, False, "only perdure passes, without a `differs` mark:\n  a"),
        ({"a": MARKED_PASSED}, {"a": MARKED_FAILED}, True, "intended difference (1): a reason"),
        (
            {"a": MARKED_PASSED},
            {"a": MARKED_PASSED},
            False,
            "both servers pass, despite a `differs` mark:\n  a",
        ),
        ({"a": SOMETIMES_PASSED}, {"a": SOMETIMES_PASSED}, True, "both servers pass 1"),
        ({"a": SOMETIMES_PASSED}, {"a": FAILED}, True, "intended difference (1): a race"),
        ({"a": MARKED_FAILED}, {"a": MARKED_FAILED}, False, "perdure fails:\n  a"),
        ({}, {}, False, "0 tests"),
    ],
)
def test_compare_outcomes(
    perdure: Outcomes, reference: Outcomes, is_as_intended: bool, expected: str
) -> None:
    text, result = compare(perdure, reference)

    assert result is is_as_intended
    assert expected in text


def test_read_report(tmp_path: Path) -> None:
    report = tmp_path / "report.xml"
    report.write_text(
        """<testsuites><testsuite>
        <testcase classname="tests.compatibility.conformance.test_x" name="test_a[1]"/>
        <testcase classname="tests.compatibility.conformance.test_x" name="test_b">
          <properties><property name="differs" value="a reason"/></properties><failure/></testcase>
        <testcase classname="tests.compatibility.conformance.test_x" name="test_c">
            <error/></testcase>
        </testsuite></testsuites>"""
    )

    assert read_report(report) == {
        "test_x::test_a[1]": PASSED,
        "test_x::test_b": MARKED_FAILED,
        "test_x::test_c": FAILED,
    }


def test_reasons_are_documented(request: pytest.FixtureRequest) -> None:
    """Reads the markers from the source, so the result doesn't depend on which tests are run."""
    page = (request.config.rootpath / "docs" / "compatibility.md").read_text()
    differences = page.partition("\n## Differences")[2]
    documented = re.findall(r"`([a-z-]+)`(?: \||\.)$", differences, re.MULTILINE)
    used = {
        ast.literal_eval(node.args[0])
        for path in Path(__file__).parent.glob("*.py")
        for node in nodes(path)
        if isinstance(node, ast.Call) and getattr(node.func, "attr", None) == "differs"
    }

    assert used
    assert not used - set(documented), "these ids are missing from docs/compatibility.md"


def test_documented_test_modules_exist(request: pytest.FixtureRequest) -> None:
    root = request.config.rootpath
    readme = Path(__file__).with_name("README.md").read_text()
    text = readme.partition("\n## Coverage\n")[2].partition("\n## ")[0]
    named = {word.strip("`,:;)") for word in text.replace("|", " ").split() if ".py`" in word}

    assert len(named) > 10
    existing = {path.name for path in (root / "tests").rglob("test_*.py")}
    assert not named - existing
