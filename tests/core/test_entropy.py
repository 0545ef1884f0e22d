"""Tests of the system's random numbers."""

import subprocess
import sys

_FORKING = """
import os
from perdure.core.entropy import SystemEntropy

entropy = SystemEntropy()
entropy.bits(128)
child = os.fork()
os.write(1, b"%d " % entropy.bits(128))
if child:
    os.waitpid(child, 0)
"""


def test_forked_process_draws_other_numbers_than_its_parent():
    done = subprocess.run(
        [sys.executable, "-c", _FORKING], capture_output=True, check=True, timeout=30
    )
    first, second = done.stdout.split()
    assert first != second
