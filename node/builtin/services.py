"""The registry of a node's built-in services and their handler functions."""

from enum import Enum

import msgspec

from perdure.engine.tables.invocations import HandlerKind
from perdure.node.builtin.attempt import BuiltinStream
from perdure.node.builtin.call import Function
from perdure.node.registry.catalogue import ENGINE_ONLY
from perdure.node.registry.model import (
    Handler,
    InputRules,
    Options,
    OutputRules,
    Service,
    ServiceType,
)
from perdure.web.codec_interface import Headers
from perdure.web.request_stream import StreamListener


class Access(Enum):
    """Who may call a handler: anyone, only other handlers, or only the engine."""

    ALL = "all"
    HANDLERS = "handlers"
    ENGINE = "engine"


class BuiltinHandler(msgspec.Struct, frozen=True, kw_only=True):
    """A built-in handler's function and settings."""

    function: Function
    access: Access = Access.ALL
    options: Options = Options()
    content_type: str = "application/json"
    kind: int = HandlerKind.SERVICE


class BuiltinServices:
    """A node's built-in services. They must all be added before the partitions are opened."""

    def __init__(self) -> None:
        self.services: dict[str, Service] = {}
        self._functions: dict[str, Function] = {}

    def add(
        self,
        name: str,
        handlers: dict[str, BuiltinHandler],
        type: ServiceType = ServiceType.SERVICE,
    ) -> None:
        """Registers a built-in service. ``handlers`` is keyed by handler name.

        The service gets the same kind of ``Service`` record as one from a user's deployment.
        """
        declared = {
            handler: Handler(
                name=handler,
                kind=builtin.kind,
                input=InputRules(is_open=True),
                output=OutputRules(content_type=builtin.content_type),
                public=builtin.access is Access.ALL,
                options=builtin.options,
                metadata={ENGINE_ONLY: ""} if builtin.access is Access.ENGINE else {},
            )
            for handler, builtin in handlers.items()
        }
        self.services[name] = Service(name=name, type=type, handlers=declared)
        for handler, builtin in handlers.items():
            self._functions[f"/invoke/{name}/{handler}"] = builtin.function

    def open(self, path: str, headers: Headers, listener: StreamListener) -> BuiltinStream:
        """Opens an in-process request stream to a built-in handler, in place of an HTTP request.

        ``path`` has the form ``/invoke/Service/handler``.
        """
        return BuiltinStream(self._functions[path], headers, listener)
