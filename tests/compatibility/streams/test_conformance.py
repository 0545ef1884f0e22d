"""Runs the published conformance suite of the Durable Streams protocol against a server."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services import install_packages, nodejs_binary

_FOLDER = Path(__file__).parent
_TESTS = 337
_LEFT_OUT = "rejects unsafe webhook URLs"
"""It names an address of another network, to which no test may turn. ``test_subscriptions.py``
shows the same with servers on this machine."""


@pytest.mark.slow
@pytest.mark.long
def test_published_suite_passes(tmp_path: Path) -> None:
    install_packages(_FOLDER)
    server = Server(tmp_path / "server")
    report = tmp_path / "report.json"
    vitest = _FOLDER / "node_modules" / "vitest" / "vitest.mjs"
    command = [str(nodejs_binary()), str(vitest), "run", "--testTimeout=30000"]
    command.append(f"--testNamePattern=^(?!.*{_LEFT_OUT})")
    command += ["--reporter=json", f"--outputFile={report}"]
    server.start()
    try:
        environment = {**os.environ, "STREAMS": f"{server.ingress.url}/perdure/streams"}
        done = subprocess.run(
            command, cwd=_FOLDER, env=environment, capture_output=True, check=False, timeout=600
        )
        assert report.exists(), done.stderr.decode(errors="replace")
    finally:
        server.kill()
    found = json.loads(report.read_text())
    results = [each for file in found["testResults"] for each in file["assertionResults"]]
    failures = [each["fullName"] for each in results if each["status"] == "failed"]
    assert not failures
    assert found["numPassedTests"] == _TESTS
