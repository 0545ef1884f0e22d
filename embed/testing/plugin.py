"""The pytest plugin, which provides the ``durable`` fixtures and the ``--durable-seed`` option.

The engine isn't imported until a test requests one of the fixtures.
"""

import logging
import os
import sys
import warnings
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

from perdure.core.extras import needing_server

if TYPE_CHECKING:
    from perdure.embed.testing.async_durable import AsyncDurable
    from perdure.embed.testing.durable import Durable

_FIXTURE = pytest.StashKey["Durable"]()
_TERMINAL = pytest.StashKey[int]()  # a copy of stderr, which pytest's capturing doesn't redirect


def pytest_addoption(parser: pytest.Parser) -> None:
    """Adds the option ``--durable-seed`` to pytest."""
    parser.getgroup("perdure").addoption(
        "--durable-seed",
        type=int,
        default=0,
        metavar="N",
        help=("Shuffle the order in which concurrent steps and calls complete, using seed N."),
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, Any]:
    """Adds likely mistakes to a failed test's report, and the seed that reproduces the failure."""
    report = yield
    if report.failed and (fixture := item.stash.get(_FIXTURE, None)):
        lines = [*fixture._hints]
        if seed := item.config.getoption("--durable-seed"):
            lines.append(f"repeat with: pytest --durable-seed {seed}")
        if lines:
            report.sections.append(("Durable", "\n".join(lines)))
    return report


def pytest_runtest_logfinish() -> None:
    """Discards the Django tasks and messages that a test has recorded."""
    if recordings := sys.modules.get("perdure.django.recordings"):
        recordings.end_test()


def pytest_configure(config: pytest.Config) -> None:
    """Stops pytest from rewriting the assertions in perdure's own modules.

    pytest rewrites every package that provides a plugin. For perdure, this takes a second in each
    fresh environment. There is no public way to opt out, so this hook changes a private attribute.
    """
    marked: set[str] = getattr(config.pluginmanager.rewrite_hook, "_must_rewrite", set())
    marked.discard("perdure")


def pytest_sessionstart(session: pytest.Session) -> None:
    """Duplicates stderr, so that warnings about a hanging test appear immediately.

    pytest would otherwise capture the warnings, and show them only after the test has finished.
    """
    with suppress(OSError):  # the process has no stderr
        terminal = session.config.stash[_TERMINAL] = os.dup(2)
        session.config.add_cleanup(partial(os.close, terminal))


@pytest.fixture
def durable(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> "Iterator[Durable]":
    """Runs handlers on an in-memory engine, skipping time while they wait."""
    with needing_server("the fixture `durable`"):
        from perdure.embed.testing.durable import Durable

    seed = request.config.getoption("--durable-seed")
    module = getattr(request.node.getparent(pytest.Module), "module", None)
    terminal = request.config.stash.get(_TERMINAL, 2)
    with (
        _summarizing_warnings(request.node),
        closing(Durable(monkeypatch, seed, getattr(module, "__name__", ""), terminal)) as fixture,
    ):
        request.node.stash[_FIXTURE] = fixture
        yield fixture
        del request.node.stash[_FIXTURE]  # pytest retains its items until the session ends


@pytest.fixture
def durable_async(durable: "Durable") -> "Iterator[AsyncDurable]":
    """The ``durable`` fixture for async tests. Async steps run on the test's event loop."""
    from perdure.embed.testing.async_durable import AsyncDurable

    with closing(AsyncDurable(durable)) as fixture:
        yield fixture


@contextmanager
def _summarizing_warnings(item: pytest.Item) -> Iterator[None]:
    """Adds mistakes and incomplete sagas to the summary, as pytest hides a passing test's log.

    This bypasses ``warnings.warn``, which would fail the test if warnings are treated as errors.
    """
    from perdure.sdk.mistakes import MISTAKE_FORMAT, add_filter_hint, is_ignored
    from perdure.sdk.own_log import log
    from perdure.sdk.runtime.sagas.saga_reports import LOG_FORMAT

    reports: dict[str, str] = {}  # A test may repeat the same mistake in many invocations.

    def collect(record: logging.LogRecord) -> bool:
        if record.msg in (LOG_FORMAT, MISTAKE_FORMAT) and isinstance(record.args, tuple):
            key, text = str(record.args[-1]), record.getMessage()
            if record.msg == MISTAKE_FORMAT:  # an ignored mistake isn't logged at all
                reports.setdefault(key, text)
            elif not is_ignored("incomplete-saga", text):
                reports.setdefault(key, add_filter_hint("incomplete-saga", text))
        return True

    log.addFilter(collect)
    try:
        yield
    finally:
        log.removeFilter(collect)
        _add_to_summary(item, list(reports.values()))


def _add_to_summary(item: pytest.Item, texts: list[str]) -> None:
    path, line = str(item.path), (item.location[1] or 0) + 1
    context = {"when": "runtest", "nodeid": item.nodeid, "location": None}
    for text in texts:
        warning = warnings.WarningMessage(RuntimeWarning(text), RuntimeWarning, path, line)
        item.ihook.pytest_warning_recorded.call_historic(
            kwargs={"warning_message": warning, **context}
        )
