"""Signal handling: stop signals, and diagnostic signals that make a node log its state."""

import asyncio
import signal
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from perdure.core import structured_logging
from perdure.node.config.model import Config, settings

log = structured_logging.logger("process")

REPORT_SIGNALS: Final = (signal.SIGUSR1, signal.SIGUSR2)


def stop_signals() -> list[signal.Signals]:
    """Returns the signals that should stop this process.

    SIGTERM and SIGINT are always included. SIGHUP and SIGQUIT are omitted if they are already
    ignored, as happens under ``nohup`` and in a background job, respectively.
    """
    optional = (signal.SIGHUP, signal.SIGQUIT)
    not_ignored = [each for each in optional if signal.getsignal(each) is not signal.SIG_IGN]
    return [signal.SIGTERM, signal.SIGINT, *not_ignored]


def handle_report_signals(loop: asyncio.AbstractEventLoop, config: Config) -> None:
    """Installs handlers that log the configuration on SIGUSR1 and the running tasks on SIGUSR2."""
    reports: tuple[Callable[[], None], ...] = (lambda: _log_configuration(config), _log_tasks)
    for number, report in zip(REPORT_SIGNALS, reports, strict=True):
        loop.add_signal_handler(number, report)


def _log_configuration(config: Config) -> None:
    """Logs every setting that differs from its default."""
    for setting in settings():
        value: object = config
        for name in setting.field_path:
            value = getattr(value, name)
        if value != setting.default:
            log.report("process.setting", key=setting.key, value=setting.kind.show(value))


def _log_tasks() -> None:
    """Logs where each asyncio task is suspended, grouping tasks by name and source location."""
    locations = Counter((_name(task), _source_location(task)) for task in asyncio.all_tasks())
    for (name, place), count in sorted(locations.items()):
        log.report("process.tasks", name=name, at=place, count=count)


def _name(task: asyncio.Task[Any]) -> str:
    """Returns a task's explicit name, falling back to the name of its coroutine."""
    name = task.get_name()
    coroutine = task.get_coro()
    return getattr(coroutine, "__qualname__", name) if name.startswith("Task-") else name


def _source_location(task: asyncio.Task[Any]) -> str:
    """Returns the ``file:line`` at which a task is suspended."""
    stack = task.get_stack()
    if not stack:
        return "unknown"
    return f"{Path(stack[-1].f_code.co_filename).name}:{stack[-1].f_lineno}"
