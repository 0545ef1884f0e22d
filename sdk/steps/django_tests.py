"""Isolates Django tests from the project's real servers, databases and data directories.

The SDK's hot paths import this module only if ``django.test.utils`` is loaded.
"""

import json
import os
import pickle
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NoReturn
from urllib.parse import urlsplit

from perdure.sdk.errors import NeedsCorrection
from perdure.sdk.steps.current_step import running_step
from perdure.sdk.steps.django_names import is_test_runner, require_test_names

REAL_DATABASES_VARIABLE = "_PERDURE_REAL_DATABASES"
"""The environment variable that lists the project's real databases, which tests must not use.

It holds a JSON list of ``identify_database`` results, and is inherited by subprocesses.
"""
_DEFAULT_URLS = ("http://localhost:8080", "http://localhost:9070")
_LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1", "0.0.0.0", "::")
_FIND_NAME = {
    "postgresql": "select current_database()",
    "mysql": "select database()",
    "sqlite": "select file from pragma_database_list where name = 'main'",
}

embedded_urls = dict[object, list[str]]()
"""The URLs of the engines that are running in this process."""


def is_django_test() -> bool:
    """Returns whether Django's test runner or pytest-django is running tests."""
    utils = sys.modules.get("django.test.utils")
    if utils is not None and is_test_runner():
        require_test_names()
    return hasattr(getattr(utils, "_TestState", None), "saved_data")


def refuse(reason: str) -> NoReturn:
    """Raises an error that fails the running test.

    In a step, the error is ``NeedsCorrection``, because a ``RuntimeError`` would be retried
    forever.
    """
    raise (RuntimeError if running_step.get() is None else NeedsCorrection)(reason)


def sends_in_tests() -> bool:
    """Returns whether the project allows its tests to use a real server.

    To opt in, a project sets a backend's ``send_in_tests`` option in the ``TASKS`` setting.
    """
    from django.conf import settings

    return any(options.get("send_in_tests") for options in _backend_options(settings))


def is_real_server(url: str) -> bool:
    """Returns whether ``url`` is off limits to the running Django test.

    The default local URLs and the URLs in the ``TASKS`` setting are assumed to reach a real server.
    Addresses of embedded engines are exempt. Always returns False outside tests, or if the project
    has set the ``send_in_tests`` option.
    """
    if not is_django_test() or sends_in_tests():
        return False
    urls = [*_DEFAULT_URLS]
    for options in _backend_options(_settings_layers()[-1]):
        urls += [options[name] for name in ("url", "admin_url") if name in options]
    embedded = {_address_of(each) for own in [*embedded_urls.values()] for each in own}
    return _address_of(url) in {*map(_address_of, urls)} - embedded


def check_server(url: str) -> None:
    if is_real_server(url):
        refuse(
            f"a Django test can't send requests to {url}, whose workers use your real database. "
            "Use `durable.client`, `Embedded` or a test server on another port, or set "
            '"send_in_tests": True in the OPTIONS of your TASKS setting'
        )


def check_data_directory(folder: str | os.PathLike[str]) -> None:
    """Fails the running Django test unless ``folder`` is a temporary directory.

    Any other data directory, including one inside the project, may contain real invocations.
    """
    if not is_django_test():
        return
    path, temporary = Path(folder).resolve(), Path(tempfile.gettempdir()).resolve()
    project = _find_project_directory()
    is_in_project = project in path.parents and temporary in project.parents
    if temporary not in path.parents or is_in_project:
        refuse(
            f"a Django test can't use the data directory {path}, which may hold real invocations. "
            f"Pass None to `Embedded`, or a temporary directory in {temporary}"
        )


def identify_database(database: dict[str, Any]) -> list[str]:
    """Returns ``[name, host, port]`` for an entry in Django's ``DATABASES`` setting."""
    name, host, port = (str(database.get(key) or "") for key in ("NAME", "HOST", "PORT"))
    is_file = database.get("ENGINE", "").endswith(("sqlite3", "spatialite"))
    return [os.path.realpath(name) if is_file else name, host, port]


def find_real_databases() -> list[list[str]]:
    """Returns ``[name, host, port]`` for each database that a test database has replaced."""
    databases: list[list[str]] = json.loads(os.environ.get(REAL_DATABASES_VARIABLE, "[]"))
    return databases


async def check_once_database(database: Any) -> None:
    """Fails a Django test if a ``once`` step uses a real database instead of the test database."""
    query = _FIND_NAME.get(database.dialect)
    names = [name for name, _, _ in find_real_databases()]
    if query and names and is_django_test() and not hasattr(database, "alias"):
        [(name,)] = (await database.run(database.execute, query)).rows
        if name in names:
            refuse(
                f"step {database.name} has connected to the real database {name} in a Django test. "
                "Make its `once` function read `django.db.connection.settings_dict` when called"
            )


def pack_overrides() -> bytes:
    """Pickles the running test's overridden settings for the ``seal_process`` function.

    Fails the test if a setting can't be pickled.
    """
    from django.conf import settings

    names = {name for layer in _settings_layers()[:-1] for name in vars(layer) if name.isupper()}
    try:
        return pickle.dumps({name: getattr(settings, name) for name in names})
    except Exception as error:  # bulkhead: pickling runs the program's code
        refuse(f"the test's settings can't be pickled for a step's process: {error}")


def seal_process(overrides: bytes) -> None:
    """Configures Django in a step's subprocess so that a test can't touch real data.

    This blocks database connections, applies the settings pickled by ``pack_overrides``, and
    switches to in-memory caches and file storage. Call it before ``django.setup``.
    """
    from django.conf import settings
    from django.db.backends.base.base import BaseDatabaseWrapper
    from django.test.utils import setup_test_environment

    def connect(_: object) -> NoReturn:
        raise NeedsCorrection(
            "a step can't use the database inside `real_processes()`, because another process "
            "can't see the test's data. Test this step outside that block"
        )

    setattr(BaseDatabaseWrapper, "connect", connect)  # noqa: B010
    if "DJANGO_SETTINGS_MODULE" not in os.environ:  # the test has called `settings.configure`
        settings.configure()
    for name, value in pickle.loads(overrides).items():
        setattr(settings, name, value)
    for name, backend in (
        ("CACHES", "django.core.cache.backends.locmem.LocMemCache"),
        ("STORAGES", "django.core.files.storage.InMemoryStorage"),
    ):
        setattr(settings, name, {alias: {"BACKEND": backend} for alias in getattr(settings, name)})
    setup_test_environment(debug=False)


def _settings_layers() -> list[Any]:
    """Returns the active layers of Django's settings, innermost first.

    Each active ``override_settings`` block adds one layer. The project's own settings come last.
    """
    from django.conf import settings

    layers = [settings._wrapped]
    while hasattr(vars(layers[-1]).get("default_settings"), "SETTINGS_MODULE"):
        layers.append(layers[-1].default_settings)
    return layers


def _backend_options(settings: Any) -> Iterator[dict[str, Any]]:
    return (backend.get("OPTIONS", {}) for backend in getattr(settings, "TASKS", {}).values())


def _address_of(url: str) -> tuple[str | None, int]:
    parts = urlsplit(url)
    host = "localhost" if parts.hostname in _LOCAL_HOSTS else parts.hostname
    return host, parts.port or (443 if parts.scheme == "https" else 80)


def _find_project_directory() -> Path:
    """Returns the Django project's root directory.

    The settings module belongs to a top-level package, and the root is that package's parent
    directory. Falls back to the working directory if the package can't be located.
    """
    name = _settings_layers()[-1].SETTINGS_MODULE or ""
    module = sys.modules.get(name.partition(".")[0])
    location = next(iter(getattr(module, "__path__", ())), getattr(module, "__file__", None))
    return Path(location).resolve().parent if location else Path.cwd()
