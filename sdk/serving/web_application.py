"""Serves handlers in the process of a web application: it connects to a server.

    app = FastAPI(lifespan=perdure.lifespan)

The process needs no mount, port or registration, and there may be any number of them.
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
from perdure.sdk.serving.program_version import find_module, name_of_module, version_of

URL_VARIABLE, DEFAULT_URL = "PERDURE_INGRESS_URL", "http://localhost:8080"
_PYTEST_PLUGIN = "perdure.embed.testing.plugin"
"""Only pytest imports it, at the start of each run."""
_FIRST_TRY_S = 3.0
"""So long the application waits for its handlers, as its first request may call one."""


def connected(
    *services: Any,
    url: str | None = None,
    name: str | None = None,
    version: str | None = None,
    replace: bool = False,
) -> AbstractAsyncContextManager[None]:
    """Serves handlers while its block runs, over connections to a server.

        @asynccontextmanager
        async def lifespan(app: FastAPI) -> AsyncIterator[None]:
            async with perdure.connected():
                yield

    Without ``services``: all that the program declares. ``url``: the ingress of the server, by
    default ``PERDURE_INGRESS_URL``, or port 8080 of this machine. ``PERDURE_AUTH_TOKEN`` has the
    API key. The other arguments are the options of ``perdure run --connect``; the ``name`` is that
    of the module that calls this.

    With pytest, it connects only to an address that is given: the server on this machine may have
    other work than tests.
    """
    app = services[0] if services and isinstance(services[0], App) else App(*services)
    if not app.services:
        raise ValueError(
            "the program declares no services: import the modules with @handler before the web "
            "application starts"
        )
    address = url or os.environ.get(URL_VARIABLE)
    if not address and _PYTEST_PLUGIN in sys.modules:
        _log.info("Not connected: tests need %s, or the argument `url`", URL_VARIABLE)
        return nullcontext()
    address = address or DEFAULT_URL
    check_url(address)
    program = Program(
        name=name or name_of_module(sys._getframe(1).f_globals),
        version=version or version_of(app),
        replaces=replace,
    )
    return _serve(app, program, address)


def lifespan(application: Any) -> AbstractAsyncContextManager[None]:
    """Serves all handlers of the program while a web application runs.

        app = FastAPI(lifespan=perdure.lifespan)

    It works with FastAPI, Starlette and Litestar, and with any number of workers. A lifespan of
    your own contains ``async with perdure.connected():``.

    Raises:
        RuntimeError: a function has made the application, so the program's name isn't known.
    """
    try:
        module = find_module(application)
    except LookupError:
        raise RuntimeError(
            "no module has this application as a global name, which gives the program its name: "
            "write a lifespan of your own that contains `async with perdure.connected():`"
        ) from None
    return connected(name=name_of_module(module))


@asynccontextmanager
async def _serve(app: App, program: Program, url: str) -> AsyncIterator[None]:
    filter_all_handlers()
    endpoint = Endpoint(app)
    connector = Connector(app, endpoint, program, url, _log.log)
    connecting = asyncio.create_task(connector.run())
    try:
        with suppress(TimeoutError):  # the application starts without the server, too
            async with asyncio.timeout(_FIRST_TRY_S):
                await connector.has_tried.wait()
        yield
    finally:
        try:
            await endpoint.aclose(STEP_GRACE_MS / 1000)
        finally:
            connecting.cancel()
        await asyncio.wait([connecting])
        await close_resources()
