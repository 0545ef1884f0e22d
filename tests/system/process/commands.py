"""Runs the perdure command against one of several server processes."""

import json
import os
import subprocess
import sys
from typing import Any

from tests.support.child_process import ROOT, clean_environment
from tests.support.cluster import ClusterNode
from tests.support.polling import DEADLINE_SECONDS
from tests.support.server_process import ServerProcess


def perdure(node: ServerProcess, *arguments: str) -> tuple[int, Any]:
    """Runs a command against a node. Returns the exit code and the parsed JSON output."""
    where = ("--json", "--admin-url", f"http://127.0.0.1:{node.admin_port}")
    done = subprocess.run(
        [sys.executable, "-m", "perdure", *arguments, *where],
        cwd=ROOT,
        env={name: value for name, value in os.environ.items() if not name.startswith("PERDURE_")},
        capture_output=True,
        text=True,
        timeout=DEADLINE_SECONDS,
        check=False,
    )
    return done.returncode, json.loads(done.stdout) if done.stdout else done.stderr


def perdure_here(node: ClusterNode, *arguments: str) -> tuple[int, str]:
    """Runs a command that uses no node, with a node's settings. Returns exit code and output."""
    done = subprocess.run(
        [sys.executable, "-m", "perdure", *arguments, "--base-dir", str(node.base_dir)],
        cwd=ROOT,
        env={**clean_environment(), **node.environment},
        capture_output=True,
        text=True,
        timeout=DEADLINE_SECONDS,
        check=False,
    )
    return done.returncode, done.stdout + done.stderr
