"""Runs the perdure command against one of several server processes."""

import json
from typing import Any

from tests.support.cluster import ClusterNode
from tests.support.command_line import run_perdure
from tests.support.server_process import ServerProcess


def perdure(node: ServerProcess, *arguments: str) -> tuple[int, Any]:
    """Runs a command against a node. Returns the exit code and the parsed JSON output."""
    done = run_perdure(*arguments, "--json", "--admin-url", node.admin_url, code=None)
    return done.returncode, json.loads(done.stdout) if done.stdout else done.stderr


def perdure_here(node: ClusterNode, *arguments: str) -> tuple[int, str]:
    """Runs a command that uses no node, with a node's settings. Returns exit code and output."""
    where = ("--base-dir", node.base_dir)
    done = run_perdure(*arguments, *where, environment=node.environment, code=None)
    return done.returncode, done.stdout + done.stderr
