"""perdure's loggers under a program's own logging configuration."""

import subprocess
import sys

import pytest

PROGRAM = """
import logging.config

from perdure.core.structured_logging import logger
from perdure.sdk.own_log import log

engine, other = logger("wal"), logging.getLogger("other")
logging.config.dictConfig({"version": 1})
other.error("hidden")
engine.error("wal.failed")
log.error("handler failed")

log.disabled = True
logging.config.dictConfig({"version": 1, "loggers": {"perdure": {"level": "CRITICAL"}}})
engine.error("wal.hidden")
log.critical("hidden")
"""


@pytest.mark.slow
def test_only_an_explicit_setting_silences_failures():
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], stderr=subprocess.STDOUT)
    assert output.splitlines() == [b"wal.failed", b"handler failed"]
