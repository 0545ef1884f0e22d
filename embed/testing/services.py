"""Chooses and runs the services for a test.

Services written with perdure's SDK run directly. Services written with another SDK must be supplied
as an ASGI application.
"""

import inspect
import sys
from collections.abc import Callable
from contextvars import copy_context
from copy import copy
from typing import Any
from urllib.parse import quote

import msgspec

from perdure.embed.testing.asgi_service import AsgiService
from perdure.embed.testing.django_tasks import load_task_services
from perdure.embed.testing.service_link import ServiceLink
from perdure.embed.testing.virtual_time import VirtualClock
from perdure.node.ingress.invoke_request import QUERY_HEADER
from perdure.sdk.api.calls import target_of
from perdure.sdk.api.context import running
from perdure.sdk.api.handlers import Handler, Service, declared
from perdure.sdk.client.async_client import Client
from perdure.sdk.runtime.step_hooks import DEFAULT_HOOKS
from perdure.sdk.runtime.threads import are_computing
from perdure.sdk.serialization.payloads import PayloadCodec
from perdure.sdk.serving.app import App
from perdure.sdk.serving.endpoint import Endpoint
from perdure.sdk.serving.replay import Recording
from perdure.sdk.source_location import describe_function
from perdure.sdk.steps.running import end_all
from perdure.web.exchange import Application, Exchange

OnHead = Callable[[Exchange], None]

_helper = Service("PerdureTest", elsewhere=True)


@_helper.handler
async def send_signals(invocation: str, name: str, content: bytes, times: int) -> None:
    """Sends an encoded signal to an invocation ``times`` times, on behalf of a test.

    This is a handler because only handlers can send signals.
    """
    for _ in range(times):
        await running(invocation).signal(name, content)


send_signals.has_middleware = False


class ServicesInTest:
    """Selects the services for a test, and restarts them after a simulated crash."""

    def __init__(self, seed: int, module: str) -> None:
        self.app = App(_helper)
        self.replay = "once"
        self.hooks = DEFAULT_HOOKS
        self._seed = seed
        # The name of the test's module, whose services take precedence if names collide.
        self._module = module
        self._chosen: tuple[Any, ...] = ()
        self._added = dict[str, Any]()
        self._stubbed = list[Handler[..., Any]]()
        self._asgi: AsgiService | None = None

    def add(self, service: Any) -> None:
        """Adds a service to the test, even if the service belongs to another program.

        The addition takes effect when the engine starts.
        """
        self._added[service.service_name] = service

    def add_stubbed(self, handler: Handler[..., Any], *, has_started: bool) -> None:
        """Serves a stubbed handler, even if it belongs to another program.

        Raises:
            RuntimeError: The engine has started without that handler.
        """
        if has_started:
            self._check_stubbed(handler)
        self.add(handler.service)
        self._stubbed.append(handler)

    def _check_stubbed(self, handler: Handler[..., Any]) -> None:
        served = self.app.find(handler.service_name, handler.name)
        if served is None:
            raise RuntimeError(
                f"can't stub {handler}, because this test doesn't serve it. Stub it before the "
                "test's first call. If the test serves an App, add the handler's service to it"
            )
        if inspect.unwrap(served.function) is not inspect.unwrap(handler.function):
            raise RuntimeError(
                f"can't stub {handler}, because this test serves another declaration of it, at "
                f"{describe_function(served.function)}. Stub that handler instead"
            )

    def choose(self, services: tuple[Any, ...], replay: str) -> None:
        """Stores the arguments to ``Durable.serve``, for use when the engine starts."""
        self._chosen, self.replay = services, replay

    def connect(self, handler: Any, clock: VirtualClock) -> ServiceLink:
        """Starts the test's services, and returns the engine's link to them.

        ``handler`` is the first handler that the test calls, or None if unknown. When two services
        share a name, the default is the service declared in the same module as ``handler``.
        """
        first = self._chosen[0] if self._chosen else None
        if first is not None and not hasattr(first, "service_name") and not isinstance(first, App):
            self._asgi = AsgiService(first, clock)
        elif isinstance(first, App):
            self.app = copy(first)
            self.app.services = {**first.services, _helper.service_name: _helper}
        else:
            called = None if handler is None else target_of(handler)[0]
            task_services = load_task_services()  # first, because it imports the project's handlers
            services = self._chosen or _find_services(called, self._module)
            by_name = self._added | {s.service_name: s for s in (*task_services, *services)}
            # In a fixed order, so that the engine recognizes the previous test's manifest.
            self.app = App(*(by_name[name] for name in sorted(by_name)), _helper)
        for stubbed in self._stubbed:
            self._check_stubbed(stubbed)
        return ServiceLink(*self._start(clock), self._seed, f"{_helper.service_name}/")

    def check_served(self, handler: Any) -> None:
        """Checks that ``handler`` is available in this test.

        Raises:
            RuntimeError: The service was declared too late, or wasn't passed to ``Durable.serve``.
        """
        called = target_of(handler)[0]
        if self._asgi is None and self.app.find(called.service_name, called.name) is None:
            raise RuntimeError(
                f"this test doesn't serve {called}. Declare its service before the test's first "
                "call, and include it in any call to serve()"
            )

    @property
    def payloads(self) -> PayloadCodec | None:
        """The application's payload codec, or None if ``Durable.serve`` wasn't given an ``App``."""
        first = self._chosen[0] if self._chosen else None
        return first.payloads if isinstance(first, App) else None

    def use_context(self) -> None:
        """Makes the test's current context variables visible to handlers.

        For example, a test may replace an agent's LLM through a context variable. Handlers then use
        the replacement too.
        """
        self.app.context = copy_context()

    def restart(self, link: ServiceLink, clock: VirtualClock) -> None:
        """Simulates a worker crash by stopping all running steps and restarting the services."""
        end_all()
        self.app = self.app.copy()
        link.restart(*self._start(clock))

    def app_for_replays(self) -> App:
        """Returns the ``App`` against which ``Durable.replay`` checks saved journals.

        It contains the services passed to ``Durable.serve``, or all declared services by default.
        """
        chosen = self._chosen or tuple(declared)
        return chosen[0] if chosen and isinstance(chosen[0], App) else App(*chosen)

    def has_handler(self, recording: Recording) -> bool:
        """Returns whether the test's services include the handler needed to replay a recording."""
        return self.app.find(recording.service, recording.handler) is not None

    def are_working(self) -> bool:
        """Returns whether a service is computing or waiting for I/O, other than in a step."""
        return are_computing() or (self._asgi is not None and self._asgi.is_working)

    def _start(self, clock: VirtualClock) -> tuple[Application, OnHead | None]:
        if self._asgi is not None:
            return self._asgi, None
        endpoint = Endpoint(self.app, clock)
        endpoint.is_worker = True
        endpoint.step_hooks = self.hooks
        # Otherwise, the machine's speed would reorder events, and long journals would skip time.
        endpoint.pacing = None
        return endpoint, endpoint.on_head if self.replay != "each" else None


async def call_by_name(ingress: Client, target: str, args: tuple[Any, ...]) -> str:
    """Starts a handler by its path, such as ``"Greeter/greet"``, and returns the invocation ID.

    This is how tests call handlers written with another SDK.
    """
    path = "/".join(quote(part, safe="") for part in target.split("/"))
    body = msgspec.json.encode(args[0]) if args else b""
    headers = {"content-type": "application/json"} if args else {}
    content = await ingress.request("POST", f"/{path}/send", body, headers | {QUERY_HEADER: "true"})
    invocation_id: str = msgspec.json.decode(content)["invocationId"]
    return invocation_id


def _find_services(handler: Handler[..., Any] | None, module_name: str) -> list[Any]:
    """Returns the declared services, keeping only one for each name.

    Several test modules may declare the same name. The service in the handler's module then takes
    precedence. If ``handler`` is None, the module named ``module_name`` is preferred instead.
    """
    module = sys.modules.get(handler.function.__module__ if handler else module_name)
    near = {id(member) for member in vars(module).values()} if module else set()
    ranked = sorted(declared, key=lambda service: id(service) in near)
    if handler is not None:
        ranked.append(handler.service)
    return [*{each.service_name: each for each in ranked}.values()]
