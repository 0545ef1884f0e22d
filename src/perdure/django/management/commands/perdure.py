"""The ``manage.py perdure`` command, which runs the ``perdure`` CLI with the project's settings.

The CLI replaces this process through ``exec``, so signals, options and reloading work exactly as
they do when you run ``perdure`` directly.
"""

import argparse
import os
import sys
from collections.abc import Iterator, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, handle_default_options
from django.db import connections

from perdure.core.import_path import python_path
from perdure.core.limits import DJANGO_CONCURRENCY_MAX
from perdure.core.processes.warning_options import ignored_warnings
from perdure.django.backend import Backend, find_outboxes
from perdure.django.outbox import HANDLER, TABLE, properties_of
from perdure.django.outbox_subscription import Outbox, subscribe_beside
from perdure.django.queues import services_for
from perdure.django.tasks_api import task_backends
from perdure.django.testing import check_command
from perdure.sdk.runtime.slots import CONCURRENCY_VARIABLE
from perdure.sdk.serving.program import PROGRAM_VARIABLE

PROGRAM = "perdure.django.handlers"
PASSWORD = "DJANGO_OUTBOX_PASSWORD_"
_SERVING_COMMANDS = ("dev", "up", "server", "run")
_REPLAYING_COMMANDS = ("check", "debug")  # these take the program as their last argument
_URL_VARIABLES = ("PERDURE_ADMIN_URL", "RESTATE_ADMIN_URL")
_TOKEN_VARIABLES = ("PERDURE_AUTH_TOKEN", "RESTATE_AUTH_TOKEN", "PERDURE_AUTH_TOKEN_FILE")


class Command(BaseCommand):  # type: ignore[misc]  # Django has no types
    """Runs a ``perdure`` subcommand for this project.

    The default is ``dev`` if ``DEBUG`` is true, and ``up`` otherwise.
    """

    help = (
        "Runs this project's tasks, along with a server and its web UI. If DEBUG is True, it runs "
        "`perdure dev`, which reloads changed files. Otherwise, it runs `perdure up`. Other "
        "options are passed to that command: see `manage.py perdure --help`. With `--connect "
        "URL`, it only starts workers, as `perdure run` does. `--queues a,b` limits the workers "
        "to these queues. `manage.py perdure COMMAND` runs any other command, such as `check`, "
        "`reload`, `debug ID` or `invocations list`, with this project's program, admin URL, "
        "token and codec."
    )

    def run_from_argv(self, argv: list[str]) -> None:
        """Handles Django's standard options, and forwards the rest to the ``perdure`` command."""
        self._called_from_command_line = True  # so that errors print a message, not a traceback
        # With abbreviations, the server's --set would be taken for Django's --settings.
        parser = self.create_parser(argv[0], argv[1], add_help=False, allow_abbrev=False)
        parser.add_argument("--queues")
        parser.add_argument("--connect")
        known, others = parser.parse_known_args(argv[2:])
        handle_default_options(known)
        command = others.pop(0) if others and not others[0].startswith("-") else None
        is_serving = command is None or command in _SERVING_COMMANDS
        needs_checks = is_serving or command == "check"
        if needs_checks and not known.skip_checks and {"--help", "-h"}.isdisjoint(others):
            try:
                self.check()
            except CommandError as error:
                sys.exit(str(error))
        if known.connect is not None:
            others.append(f"--connect={known.connect}")
        if command is not None and not is_serving:
            if known.queues is not None:
                parser.error(f"--queues can't be used with `{command}`")
            check_command()
            _use_project_server(others)
            program = ["--", PROGRAM] if command in _REPLAYING_COMMANDS else []
            return _become([command, *others, *program])
        command = command or _default_command(others)
        if known.queues is not None:
            try:
                others.append(_select_queues(known.queues, command))
            except CommandError as error:
                parser.error(str(error))
        return self.handle(command=command, others=others)

    def handle(self, *_: Any, command: str = "", others: Sequence[str] = (), **__: Any) -> None:
        """Replaces this process with one that runs the server, the workers or both."""
        check_command()
        command = command or _default_command(others)
        os.environ["PYTHONPATH"] = os.pathsep.join(_project_paths())
        others = _apply_concurrency([*others])
        if command != "run" and (outboxes := [*_read_outboxes()]):
            subscribe_beside(outboxes)
        _become([command, PROGRAM, *others])


def _default_command(options: Sequence[str]) -> str:
    if any(option.startswith("--connect=") for option in options):
        return "run"
    return "dev" if settings.DEBUG else "up"


def _become(arguments: list[str]) -> None:
    """Replaces this process with a ``perdure`` command, so that signals reach the command."""
    connections.close_all()
    environment = os.environ | python_path() | ignored_warnings()
    os.execve(sys.executable, [sys.executable, "-m", "perdure", *arguments], environment)


def _use_project_server(arguments: list[str]) -> None:
    """Sets environment variables that point the ``perdure`` CLI at this project and its server.

    If ``arguments`` or the environment already select another server, the backend's admin URL, CA
    file and token are left out.
    """
    os.environ["PYTHONPATH"] = os.pathsep.join(_project_paths())
    os.environ[PROGRAM_VARIABLE] = PROGRAM
    aliases = sorted(task_backends, key=lambda alias: alias != "default")
    backends = (task_backends[alias] for alias in aliases)
    options: dict[str, Any] = next(
        (each.options for each in backends if isinstance(each, Backend)), {}
    )
    has_url = any(each.partition("=")[0] in ("--admin-url", "--server") for each in arguments)
    url = next(filter(None, map(os.environ.get, _URL_VARIABLES)), None)
    if has_url or url not in (None, options.get("admin_url")):
        return
    if "admin_url" in options:  # otherwise, the command prefers the local node's socket
        os.environ[_URL_VARIABLES[0]] = options["admin_url"]
    if "ca_file" in options:
        os.environ.setdefault("PERDURE_CA_FILE", os.fspath(options["ca_file"]))
    if options.get("token") and not any(map(os.environ.get, _TOKEN_VARIABLES)):
        os.environ[_TOKEN_VARIABLES[0]] = options["token"]


def _project_paths() -> list[str]:
    """Returns the ``sys.path`` entries that precede the standard library.

    These come from ``--pythonpath``, the project's directory and ``PYTHONPATH``.
    """
    standard = os.path.dirname(os.__file__)
    paths = map(_restore_symlinks, takewhile(lambda path: path != standard, sys.path))
    return [*dict.fromkeys(filter(os.path.exists, paths))]


def _restore_symlinks(entry: str) -> str:
    """Makes a ``sys.path`` entry absolute, using the path by which ``manage.py`` was started.

    Python resolves symlinks in a script's directory. Workers would therefore keep loading the old
    release after a deploy has switched a link such as ``/srv/current``.
    """
    path, project = Path(os.path.abspath(entry)), Path(os.path.abspath(sys.argv[0])).parent
    target = project.resolve()
    return str(project / path.relative_to(target) if path.is_relative_to(target) else path)


def _select_queues(queues: str, command: str) -> str:
    """Translates a ``--queues`` value into the equivalent ``--only`` option."""
    if command == "dev":
        raise CommandError("--queues needs --connect, or DEBUG = False")
    try:
        services = services_for(map(str.strip, queues.split(",")))
    except ValueError as error:
        raise CommandError(f"--queues: {error}") from error
    return f"--only={','.join(services)}"


def _apply_concurrency(arguments: list[str]) -> list[str]:
    """Sets the workers' concurrency limit through the environment.

    By default, the budget of database connections is divided evenly between the processes. Returns
    the arguments without ``--concurrency``, which ``perdure dev`` doesn't accept.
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
    """Yields the subscription settings for each backend that has an outbox.

    As a side effect, database passwords are exported as environment variables for the server.
    """
    for number, backend in enumerate(find_outboxes()):
        properties = properties_of(backend.database)
        # Pass the password through the environment, so that the server never stores it.
        if password := properties.get("password"):
            os.environ[f"{PASSWORD}{number}"] = password
            properties["password"] = f"env:{PASSWORD}{number}"
        yield Outbox(
            admin_url=backend.options.get("admin_url", ""),
            token=backend.options.get("token"),
            database=backend.database,
            name=f"django-{backend.database}",
            properties=properties,
            table=TABLE,
            handler=HANDLER,
        )
