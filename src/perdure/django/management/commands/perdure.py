"""``manage.py perdure``: server, task processes and web UI, in one command."""

import argparse
import os
import sys
from collections.abc import Iterator
from itertools import takewhile
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, handle_default_options
from django.db import connections

from perdure.core.limits import DJANGO_CONCURRENCY_MAX
from perdure.django.backend import find_outboxes
from perdure.django.outbox import HANDLER, TABLE, properties_of
from perdure.django.outbox_subscription import Outbox, subscribe_beside
from perdure.django.queues import services_for
from perdure.sdk.runtime.slots import CONCURRENCY_VARIABLE

PROGRAM = "perdure.django.handlers"
PASSWORD = "DJANGO_OUTBOX_PASSWORD_"


class Command(BaseCommand):  # type: ignore[misc]  # Django has no types
    """Becomes ``perdure dev`` or ``perdure up``, with the tasks of the project."""

    help = (
        "Runs the tasks of this project, with a server and its web UI. With DEBUG, this is "
        "`perdure dev`, which reloads changed files, and else `perdure up`. Further options are "
        "those of that command: `manage.py perdure --help`. With `--connect URL`, it only starts "
        "workers, as `perdure run` does. `--queues a,b` limits the workers to these queues."
    )

    def run_from_argv(self, argv: list[str]) -> None:
        """Passes on all options but those that each command of Django has."""
        self._called_from_command_line = True  # so that errors print a message, not a traceback
        # With abbreviations, the server's --set would be taken for Django's --settings.
        parser = self.create_parser(argv[0], argv[1], add_help=False, allow_abbrev=False)
        parser.add_argument("--queues")
        parser.add_argument("--connect")
        known, others = parser.parse_known_args(argv[2:])
        handle_default_options(known)
        if not known.skip_checks and {"--help", "-h"}.isdisjoint(others):
            try:
                self.check()
            except CommandError as error:
                sys.exit(str(error))
        if known.connect is not None:
            others.append(f"--connect={known.connect}")
        if known.queues is not None:
            try:
                others.append(_select_queues(known.queues, is_worker=known.connect is not None))
            except CommandError as error:
                parser.error(str(error))
        self.handle(others=others)

    def handle(self, *_: Any, others: list[str] = [], **__: Any) -> None:  # noqa: B006
        """Replaces this process, so signals reach the server."""
        command = "dev" if settings.DEBUG else "up"
        os.environ["PYTHONPATH"] = os.pathsep.join(_project_paths())
        others = _apply_concurrency(others)
        if any(each.startswith("--connect=") for each in others):
            command = "run"
        elif outboxes := [*_read_outboxes()]:
            subscribe_beside(outboxes)
        arguments = [sys.executable, "-m", "perdure", command, PROGRAM, *others]
        connections.close_all()
        os.execve(sys.executable, arguments, os.environ)


def _project_paths() -> list[str]:
    """Returns the start of ``sys.path``: ``--pythonpath``, the project and ``PYTHONPATH``."""
    standard = os.path.dirname(os.__file__)
    paths = takewhile(lambda path: path != standard, sys.path)
    return [*dict.fromkeys(path for path in map(os.path.abspath, paths) if os.path.exists(path))]


def _select_queues(queues: str, *, is_worker: bool) -> str:
    """Returns the option ``--only`` that corresponds to a value of ``--queues``."""
    if settings.DEBUG and not is_worker:
        raise CommandError("--queues needs --connect, or DEBUG = False")
    from perdure.django.handlers import app  # imports all tasks

    try:
        services = services_for(map(str.strip, queues.split(",")), app.services)
    except ValueError as error:
        raise CommandError(f"--queues: {error}") from error
    return f"--only={','.join(services)}"


def _apply_concurrency(arguments: list[str]) -> list[str]:
    """Sets the workers' limit, by default so that they share the database's connections.

    Returns the arguments without ``--concurrency``, which ``perdure dev`` doesn't have.
    """
    parser = argparse.ArgumentParser("manage.py perdure", add_help=False, allow_abbrev=False)
    parser.add_argument("--concurrency", type=int)
    known, others = parser.parse_known_args(arguments)
    if known.concurrency is not None:
        if known.concurrency < 1:
            parser.error("--concurrency must be at least 1")
        os.environ[CONCURRENCY_VARIABLE] = str(known.concurrency)
    parser.add_argument("--processes", type=int)
    if processes := parser.parse_known_args(others)[0].processes:
        share = max(DJANGO_CONCURRENCY_MAX // processes, 1)
        os.environ.setdefault(CONCURRENCY_VARIABLE, str(share))
    return others


def _read_outboxes() -> Iterator[Outbox]:
    """Yields the outboxes of the settings. The server finds passwords in its environment."""
    for number, backend in enumerate(find_outboxes()):
        properties = properties_of(backend.database)
        if password := properties.get("password"):
            os.environ[f"{PASSWORD}{number}"] = password
            properties["password"] = f"env:{PASSWORD}{number}"
        yield Outbox(
            admin_url=backend.admin_url,
            token=backend.options.get("token"),
            database=backend.database,
            name=f"django-{backend.database}",
            properties=properties,
            table=TABLE,
            handler=HANDLER,
        )
