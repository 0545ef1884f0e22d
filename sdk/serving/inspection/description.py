"""Describes a worker's program, so that another process can load the same version of it."""

import inspect
import marshal
import sys
from importlib.machinery import SourceFileLoader
from types import CodeType
from typing import Any, NamedTuple

from perdure.sdk import strict_mode
from perdure.sdk.api.handlers import Handler
from perdure.sdk.serving import loaded_code
from perdure.sdk.serving.base_app import BaseApp
from perdure.sdk.serving.loaded_code import Source
from perdure.sdk.steps.django_connections import is_django_set_up


class CannotLoad(Exception):
    """A new process can't load the handler. The message can follow the word "because"."""


class Program(NamedTuple):
    """Everything that a new process needs in order to import a worker's program."""

    sys_path: list[str]
    argv: list[str]
    finders: list[Any]  # for sys.meta_path
    directory: str | None  # in which to import
    needs_django: bool
    is_strict: bool
    sources: dict[str, Source]
    loaded_at_ms: int
    main_module: str


class HandlerName(NamedTuple):
    """Identifies a handler in a new process."""

    module: str
    service: str
    handler: str


def describe_program(app: BaseApp) -> Program:
    return Program(
        sys_path=sys.path,
        argv=sys.argv,
        finders=[each for each in sys.meta_path if getattr(each, "is_inherited_by_steps", False)],
        directory=app._origin.directory,
        # A program that perdure has imported sets Django up itself.
        needs_django=app._origin.directory is None and is_django_set_up(),
        is_strict=strict_mode.is_enabled,
        sources=loaded_code.sources.copy(),
        loaded_at_ms=app.loaded_at_ms,
        main_module=app._origin.module,
    )


def name_handler(handler: Handler[..., Any]) -> HandlerName:
    return HandlerName(module_of(handler), handler.service_name, handler.name)


def list_handlers(app: BaseApp) -> list[HandlerName]:
    services = app.services.values()
    return [name_handler(each) for service in services for each in service.handlers.values()]


def marshal_code(handler: Handler[..., Any]) -> bytes:
    """Returns a handler's code, or empty bytes if an import hook may have rewritten it."""
    loader = getattr(sys.modules.get(module_of(handler)), "__loader__", None)
    return marshal.dumps(code_of(handler)) if type(loader) is SourceFileLoader else b""


def module_of(handler: Handler[..., Any]) -> str:
    """Returns the module that defines a handler's function or, for a method, its class."""
    return (handler.service if isinstance(handler.service, type) else handler.function).__module__


def code_of(handler: Handler[..., Any]) -> CodeType | None:
    return getattr(inspect.unwrap(handler.function), "__code__", None)
