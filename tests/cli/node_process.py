"""Starts a node from the command line, in its own process."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.server_process import ServerProcess

ANY_PORTS = [f"--{name}-address=127.0.0.1:0" for name in ("ingress", "admin", "bind")]


@contextmanager
def running(
    folder: Path, *flags: str, verb: str = "server", data: str = "data"
) -> Iterator[tuple[subprocess.Popen[bytes], str]]:
    """Yields the process and its line of JSON. Its log is ``server.log`` in ``folder``."""
    flags = ("--json", *ANY_PORTS, *flags)
    node = ServerProcess(folder, verb=verb, flags=flags, base_dir=folder / data, node_name="node-1")
    node.log_path.unlink(missing_ok=True)
    with node:
        line = node.start_and_read_line()
        yield node.check_alive(), line
