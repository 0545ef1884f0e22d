"""Every warning about a program has a name that filters can select, and the manual lists it."""

import ast
import re
from collections import Counter
from functools import cache
from itertools import permutations
from typing import get_args

from tools.repository import ROOT

from perdure.sdk.warning_names import WarningName

NAMES = get_args(WarningName)
# How many warnings each file logs directly. They report events or the server's setup, rather than
# likely mistakes in the program.
OPERATIONAL = {
    "embed/environment.py": 1,  # a server setting that has no effect
    "sdk/client/bulk_sends.py": 1,  # the server is too old
    "sdk/own_log.py": 1,  # the server is too old
    "sdk/runtime/sagas/scopes.py": 1,  # a saga has stopped waiting for a call
    "sdk/serving/reloading.py": 1,  # a socket can't be opened
    "sdk/serving/sticky_work.py": 1,  # a worker leaves invocations behind
    "sdk/serving/web_application.py": 1,  # the application hasn't connected
    "sdk/steps/django_connections.py": 1,  # a connection can't be closed
    "sdk/steps/step_execution.py": 1,  # a shutdown has interrupted a step
}


@cache
def read_sources():
    folders = ("sdk", "ai", "embed", "src/perdure/django")
    paths = (path for folder in folders for path in (ROOT / folder).rglob("*.py"))
    sources = {path.relative_to(ROOT).as_posix(): path.read_text() for path in paths}
    del sources["sdk/mistakes.py"], sources["sdk/warning_names.py"]
    return sources


def test_manual_lists_every_name_once():
    page = (ROOT / "docs/python/warnings.md").read_text()
    assert re.findall(r"^\| `perdure\.(.+?)`", page, re.MULTILINE) == sorted(NAMES)


def test_every_name_is_used():
    source = "".join(read_sources().values())
    assert [name for name in NAMES if f'"{name}"' not in source] == []


def test_no_filter_for_one_name_matches_another():
    assert [pair for pair in permutations(NAMES, 2) if pair[0].startswith(pair[1])] == []


def test_only_operational_warnings_bypass_the_filters():
    counts = Counter(
        path
        for path, source in read_sources().items()
        if ".warn" in source
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call)
        and getattr(node.func, "attr", "") in ("warn", "warn_explicit", "warning")
    )
    assert dict(counts) == OPERATIONAL, "Warn about a program with perdure.sdk.mistakes"
