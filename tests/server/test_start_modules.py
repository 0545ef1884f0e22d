"""A single node opens its ingress without importing the admin API or cluster support."""

import subprocess
import sys
from pathlib import Path

import pytest

_NOT_FOR_CALLS = (
    "cryptography",
    "grpc",
    "h11",
    "h2",
    "perdure.admin.api",
    "perdure.admin.maintenance",
    "perdure.admin.metrics.collector",
    "perdure.admin.sql",
    "perdure.admin.ui",
    "perdure.cli.admin_client",
    "perdure.cluster.transport.fabric",
    "perdure.node.bootstrap.cluster_bootstrap",
    "perdure.node.snapshots",
    "perdure.server.administration",
    "prometheus_client",
)

_SEARCHED_MAX = 30_000
"""Objects. The modules of a node have over 70,000."""


_START = """
import os, sys

from perdure.cli.main import main
from perdure.server import node

def report(_):  # Called once the ingress is open.
    print(*sys.modules, flush=True)
    os._exit(0)

node.preload = report
ports = [f"--{name}=127.0.0.1:0" for name in ("bind-address", "ingress-address", "admin-address")]
main([sys.argv[1], "--log-level=error", f"--base-dir={sys.argv[2]}", *ports])
"""


@pytest.mark.slow
@pytest.mark.parametrize("command", ["server", "up"])
def test_ingress_opens_before_other_modules_are_imported(command: str, tmp_path: Path) -> None:
    program = [sys.executable, "-c", _START, command, str(tmp_path)]
    done = subprocess.run(program, capture_output=True, text=True, check=True)
    loaded = done.stdout.split()
    assert "perdure.node.ingress.application" in loaded
    assert [each for each in _NOT_FOR_CALLS if each in loaded] == []


_SEARCHES = """
import atexit, gc, runpy, sys

searched = [0]
gc.callbacks.append(lambda phase, _: searched.append(len(gc.get_objects())))
atexit.register(lambda: print(max(searched), file=sys.stderr))
sys.argv = ["perdure", "server", "--help"]
runpy.run_module("perdure", run_name="__main__")
"""


@pytest.mark.slow
def test_no_collection_searches_what_a_command_has_loaded() -> None:
    command = [sys.executable, "-c", _SEARCHES]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert int(done.stderr) < _SEARCHED_MAX
