"""Runs the commands of docs/local-cluster.md in a shell, changing only their ports."""

import os
import re
import shutil
import signal
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from tests.support.child_process import ChildProcess
from tests.support.ports import free_ports
from tools.repository import ROOT

pytestmark = pytest.mark.slow


def test_tutorial_works_as_written(tmp_path):
    hundreds = free_ports(140) // 100 + 1  # The page uses the ports from 8110 to 8134.
    page = (ROOT / "docs/local-cluster.md").read_text().replace(":81", f":{hundreds}")
    script, *commands = re.findall(r"```(?:sh|shell)\n(.*?)```", page, re.DOTALL)
    (tmp_path / "node.sh").write_text(script)
    shutil.copy(ROOT / "examples/python/shop.py", tmp_path)
    environment = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    shell = ChildProcess(["sh", "-exc", "".join(commands)], environment, tmp_path / "sh", tmp_path)

    shell.start()
    group = shell.process_id
    try:
        assert shell.wait_exit(240) == 0, shell.log_tail()
    finally:
        with suppress(ProcessLookupError):  # The nodes outlive a shell that has failed.
            os.killpg(group, signal.SIGKILL)
        shell.close()

    assert '"payment 1, 9 left"' in shell.log.read_text()
    assert not (tmp_path / "perdure-data").exists()
