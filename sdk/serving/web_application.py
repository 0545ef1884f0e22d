"""Runs a worker inside a web application's process.

    app = FastAPI(lifespan=perdure.lifespan)

The worker connects to the perdure server, so you don't have to mount a route, open a port or
register a deployment. You can run as many of these processes as you like.
"""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from typing import Any

from perdure.core.limits import STEP_GRACE_MS
from perdure.sdk.api.resources import close_resources
from perdure.sdk.own_log import log as _log
from perdure.sdk.runtime.logs import filter_all_handlers
from perdure.sdk.serving.app import App
from perdure.sdk.serving.connecting import Connector, Program, check_url
from perdure.sdk.serving.endpoint import Endpoint
from perdure.sdk.serving.loaded_code import Origin, check_may_serve
from perdure.sdk.serving.program_version import find_module, name_of_module, version_of

URL_VARIABLE, DEFAULT_URL = "PERDURE_INGRESS_URL", "http://localhost:8080"
_PYTEST_PLUGIN = "perdure.embed.testing.plugin"
"""Only pytest imports this module, so its presence means that tests are running."""
_FIRST_ATTEMPT_S = 3.0
"""How long startup waits for the connection, since the first web request may call a handler."""


def connected(
    *services: Any,
    url: str | None = None,
    name: str | None = None,
    version: str | None = None,
    replace: bool = False,
) -> AbstractAsyncContextManager[None]:
    """An async context manager that connects to a server and serves handlers from this process.

        @asynccontextmanager
        async def lifespan(app: FastAPI) -> AsyncIterator[None]:
            async with perdure.connected():
                yield

    If the server requires an API key, set ``PERDURE_AUTH_TOKEN``. Under pytest, no connection is
    made unless you set a URL explicitly, so that tests don't take work from your development
    server.

    Args:
        services: The services, objects and workflows to serve, or a single ``App``. Defaults to
            everything that the program has declared.
        url: The URL of the server's ingress. Defaults to ``PERDURE_INGRESS_URL``, or to
            ``http://localhost:8080`` if that variable isn't set.
        name: The name of the program. Defaults to the name of the calling module.
        version: The version of the program. Defaults to a hash of the source files.
        replace: If True, takes over services that another program has registered. Defaults to
            False.

    Raises:
        ValueError: The program hasn't declared any services.
    """
    app = services[0] if services and isinstance(services[0], App) else App(*services)
    if not app.services:
        raise ValueError(
            "the program declares no services: import the modules that define your handlers "
            "before the web application starts"
        )
    address = url or os.environ.get(URL_VARIABLE)
    if not address and _PYTEST_PLUGIN in sys.modules:
        _log.info("Not connected: to connect during tests, set %s or pass `url`", URL_VARIABLE)
        return nullcontext()
    address = address or DEFAULT_URL
    check_url(address)
    if "django.test.utils" in sys.modules:
        from perdure.sdk.steps.django_tests import is_real_server

        if is_real_server(address):
            _log.warning(
                "Not connected: this Django test would run real invocations from %s", address
            )
            return nullcontext()
    program = Program(
        name=name or name_of_module(sys._getframe(1).f_globals),
        version=version or version_of(app),
        replaces=replace,
    )
    return _serve(app, program, address)


def lifespan(application: Any) -> AbstractAsyncContextManager[None]:
    """A lifespan for FastAPI, Starlette or Litestar that serves all of the program's handlers.

        app = FastAPI(lifespan=perdure.lifespan)

    You can run any number of web server processes. If you already have a lifespan, use
    ``perdure.connected`` inside it instead.

    Args:
        application: The web application, which the framework passes in.

    Raises:
        RuntimeError: The application isn't a global variable of any module, so the program's name
            can't be determined.
    """
    try:
        module = find_module(application)
    except LookupError:
        raise RuntimeError(
            "can't derive the program's name, because the application is not a global variable of "
            "any module: write your own lifespan that contains `async with perdure.connected():`"
        ) from None
    app = App()
    app._origin = Origin(module["__name__"])
    return connected(app, name=name_of_module(module))


@asynccontextmanager
async def _serve(app: App, program: Program, url: str) -> AsyncIterator[None]:
    filter_all_handlers()
    check_may_serve()
    app._remember_sources()
    endpoint = Endpoint(app)
    connector = Connector(app, endpoint, program, url, _log.log)
    connecting = asyncio.create_task(connector.run())
    app._on_serve()
    try:
        with suppress(TimeoutError):  # start even if the server is down
            async with asyncio.timeout(_FIRST_ATTEMPT_S):
                await connector.has_tried.wait()
        yield
    finally:
        try:
            await endpoint.aclose(STEP_GRACE_MS / 1000)
        finally:
            connecting.cancel()
        await asyncio.wait([connecting])
        await close_resources()
