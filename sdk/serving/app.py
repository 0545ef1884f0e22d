"""Defines ``App``, which groups the services that a worker serves and holds their settings."""

import inspect
from collections.abc import Sequence
from typing import Any

from perdure.sdk.api.handlers import declared
from perdure.sdk.serialization.payloads import PayloadCodec
from perdure.sdk.serving.asgi import AsgiAdapter
from perdure.sdk.serving.base_app import BaseApp, InspectionPolicy
from perdure.sdk.serving.endpoint import Endpoint


class App(BaseApp):
    """A set of services that are served together, with their shared settings.

        app = App(shop, Stock, codec=codec)

    You only need an ``App`` to select services or to set the options below. An ``App`` is also an
    ASGI application, so you can serve it with ``uvicorn shop:app``.

    Args:
        services: The services, objects and workflows to serve. Defaults to everything that the
            program has declared so far.
        identity_keys: The public keys of the servers that may call this application. By default,
            requests aren't verified.
        codec: A ``PayloadCodec``, such as ``AesGcmCodec``, that encodes payloads before they leave
            the process. There is none by default.
        inspection: Who may inspect invocations by replay, which reveals arguments and source code.
            ``"authenticated"`` requires credentials with the ``inspect`` permission, or the
            server's local socket. ``"open"`` also admits anyone who can reach an open admin port,
            and ``"off"`` admits nobody. Defaults to the ``PERDURE_INSPECTION`` environment
            variable. If the variable isn't set, the default is ``"open"`` under ``perdure dev``
            and ``"authenticated"`` elsewhere.
    """

    def __init__(
        self,
        *services: Any,
        identity_keys: Sequence[str] = (),
        codec: PayloadCodec | None = None,
        inspection: InspectionPolicy | None = None,
    ) -> None:
        super().__init__(services or list(declared), identity_keys, codec, inspection)
        self._asgi: AsgiAdapter | None = None

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Serves the application in an ASGI server: ``uvicorn shop:app``."""
        if self._asgi is None:
            self._remember_sources()
            self._asgi = AsgiAdapter(Endpoint(self))
            self._on_serve()
        await self._asgi(scope, receive, send)

    def copy(self) -> "App":
        """Returns a fresh copy of the application, as if its process had restarted.

        The copy has the same services, codec and inspection policy, but doesn't inherit
        ``identity_keys``.
        """
        services = self.services.values()
        return self.context.run(App, *services, codec=self.payloads, inspection=self.inspection)


def find_app(module: Any) -> App:
    """Returns the module's ``App``, or a new one with every service that the program declares."""
    apps = [member for _, member in inspect.getmembers(module) if isinstance(member, App)]
    return apps[0] if apps else App()
