"""Looks up perdure backends in ``TASKS``, and creates clients for their servers."""

from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from perdure.django.tasks_api import task_backends
from perdure.sdk.client import redirection
from perdure.sdk.client.async_client import TIMEOUT_S, Client

if TYPE_CHECKING:
    from perdure.django.backend import Backend


def find_backend(alias: str | None, *, may_be_removed: bool = False) -> "Backend":
    """Returns the perdure backend that has the given alias in ``TASKS``.

    If ``alias`` is None, this is the ``default`` backend, or else the only perdure backend. With
    ``may_be_removed``, an unknown alias also falls back to the only perdure backend, because a
    stored message can outlive the settings that it was written with.

    If a test's settings have replaced the backend, this returns a new one with default options.

    Raises:
        ImproperlyConfigured: There is no such backend.
    """
    from perdure.django.backend import Backend  # avoids a circular import

    backends = {name: task_backends[name] for name in getattr(settings, "TASKS", ())}
    own = {name: each for name, each in backends.items() if isinstance(each, Backend)}
    if (name := alias or "default") in own:
        return own[name]
    if len(own) == 1 and (alias is None or may_be_removed):
        return own.popitem()[1]
    # A test may have replaced the backend, usually with Django's `ImmediateBackend`.
    substitute = Backend(name, {})
    if (name in backends if alias else not own) and substitute._holds_tasks():
        return substitute
    raise ImproperlyConfigured(
        f"TASKS[{name!r}] is not a perdure.django.Backend. Add it to the settings, or select "
        "another backend with client.with_backend(alias)."
    )


def connect(backend: "Backend", *, is_admin: bool = False) -> Client:
    """Returns a client for the backend's server, or for the current test's engine.

    The client's coroutines block instead of yielding to an event loop.

    Raises:
        RuntimeError: The current test has no engine, and hasn't opted in to a real server.
    """
    if redirection.engine is not None:
        return redirection.engine.connect(is_admin=is_admin)
    if backend._holds_tasks():
        raise RuntimeError(
            "perdure.django's clients don't contact the server during tests, because its workers "
            "use your real database. Add the pytest fixture `durable` to this test to run handlers "
            "in memory, or assert on `client.sent`"
        )
    return backend._connect(backend.admin_url if is_admin else backend._url)._client


def is_remote(backend: "Backend") -> bool:
    """Returns whether requests go to a real server, instead of being intercepted for a test."""
    return redirection.engine is None and not backend._holds_tasks()


def connect_async(backend: "Backend", codec: Any) -> Client:
    """Returns a new ingress client for use on the running event loop."""
    token, timeout = backend.options.get("token"), backend.options.get("timeout", TIMEOUT_S)
    return Client(backend._url, token=token, codec=codec, timeout=timeout, **backend._tls_files())
