"""The standard library is patched only in processes that run a handler or step."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, logging, threading
from concurrent.futures import ThreadPoolExecutor

owners = asyncio.tasks, asyncio.coroutines, threading.Thread, ThreadPoolExecutor, logging.Logger
owners += (logging.StreamHandler,)
originals = [dict(vars(owner)) for owner in owners]

def print_changes():
    pairs = zip(owners, originals)
    print(*(k for new, old in pairs for k, v in vars(new).items() if old.get(k) is not v))

from perdure import App, Client, Service, step
from tests.sdk.handler_runs import run

shop = Service("Shop")

@step
def charge() -> None: ...

@shop.handler
async def buy() -> None: ...

App(shop)
print_changes()
run(buy)
print_changes()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("log_lines", "extra"), [("0", "filter"), ("5", "callHandlers filter emit")]
)
def test_nothing_is_patched_until_a_handler_runs(log_lines, extra, pytestconfig):
    output = subprocess.check_output(
        [sys.executable, "-c", PROGRAM],
        cwd=pytestconfig.rootpath,
        env=os.environ | {"PERDURE_FAILURE_LOG_LINES": log_lines},
        text=True,
    )
    assert output.splitlines() == ["", f"set _COROUTINE_TYPES start submit {extra}"]
