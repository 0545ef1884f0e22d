"""Type checkers accept what is right, and find what is wrong."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

_SAMPLES = Path(__file__).parent / "typing_samples"
_ROOT = Path(__file__).parent.parent.parent
_BIN = Path(sys.executable).parent


def _marked_lines() -> set[tuple[str, int]]:
    return {
        (file.name, number)
        for file in _SAMPLES.glob("*.py")
        for number, line in enumerate(file.read_text().splitlines(), 1)
        if line.endswith("# wrong")
    }


def _run(*command: str) -> str:
    done = subprocess.run(command, cwd=_ROOT, capture_output=True, text=True, timeout=600)
    assert done.returncode in (0, 1), done.stderr
    return done.stdout


@pytest.mark.long
def test_mypy_finds_the_mistakes() -> None:
    output = _run(str(_BIN / "mypy"), "--follow-imports=silent", str(_SAMPLES))
    found = re.findall(r"(\w+\.py):(\d+): error", output)
    assert {(name, int(line)) for name, line in found} == _marked_lines(), output


@pytest.mark.long
def test_pyright_finds_the_mistakes(tmp_path: Path) -> None:
    settings = {
        "include": [str(_SAMPLES)],
        "extraPaths": [str(_ROOT / "src")],
        "typeCheckingMode": "strict",
        "pythonVersion": "3.11",
    }
    project = tmp_path / "pyrightconfig.json"
    project.write_text(json.dumps(settings))
    command = [str(_BIN / "basedpyright"), "--outputjson", "--project", str(project)]
    report = json.loads(_run(*command, "--pythonpath", sys.executable))
    found = {
        (Path(each["file"]).name, each["range"]["start"]["line"] + 1)
        for each in report["generalDiagnostics"]
        if each["severity"] == "error"
    }
    assert found == _marked_lines(), json.dumps(report["generalDiagnostics"], indent=1)
