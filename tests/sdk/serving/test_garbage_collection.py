"""Workers leave the garbage collector's thresholds alone, so that large cycles are freed soon."""

import json
import subprocess
import sys
from contextlib import ExitStack
from urllib.error import HTTPError

import pytest
from tests.sdk.connected_processes import Server, connected
from tests.support.polling import wait_for

PROGRAM = """
import gc
from perdure import Service, step

shop = Service("Shop")

@step
def read_settings() -> tuple[list[int], int]:
    return [*gc.get_threshold()], gc.get_freeze_count()

@shop.handler
async def settings() -> tuple[list[int], int]:
    return await read_settings()
"""


def read_settings(node):
    try:
        return node.call("/Shop/settings")
    except HTTPError as error:
        with error:
            assert error.code == 503  # the worker is still starting


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "setup"), [("up", ""), ("up", "gc.set_threshold(900, 8, 7)"), ("run", "")]
)
def test_worker_keeps_the_thresholds_and_freezes_the_program(tmp_path, command, setup):
    plain = [sys.executable, "-c", f"import gc\n{setup}\nprint([*gc.get_threshold()])"]
    expected = json.loads(subprocess.check_output(plain))
    program = tmp_path / "shop.py"
    program.write_text(PROGRAM + setup)
    with ExitStack() as stack:
        if command == "up":
            node = Server(tmp_path / "data", str(program), "--processes=1", command="up")
        else:
            node = Server(tmp_path / "data")
        node.start()
        stack.callback(node.stop)
        if command == "run":
            stack.enter_context(connected(program, node.ingress_url))
        thresholds, frozen_count = wait_for(lambda: read_settings(node))
    assert thresholds == expected
    assert frozen_count > 0
