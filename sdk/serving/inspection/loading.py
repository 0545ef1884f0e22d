"""Imports a worker's version of its program into the process of an inspection."""

import ast
import linecache
import marshal
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib import import_module
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import decode_source, spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from perdure.sdk.api.handlers import Handler, Object, Service, ServiceLike, declared
from perdure.sdk.detectors import guard
from perdure.sdk.serving import loaded_code
from perdure.sdk.serving.app import App
from perdure.sdk.serving.inspection.description import (
    CannotLoad,
    HandlerName,
    Program,
    code_of,
    name_handler,
)
from perdure.sdk.serving.inspection.replies import name_failure
from perdure.sdk.serving.inspection.sources import display_path
from perdure.sdk.serving.loaded_code import Source

_MAIN = "__main__"
_NAMED_FILES_MAX = 3  # in one warning


def load_handler(program: Program, name: HandlerName) -> Handler[..., Any]:
    """Imports the worker's version of a program into this process, and returns the handler.

    Raises:
        CannotLoad: The import is unsafe, fails, or doesn't declare the handler.
    """
    for service in _list_services(_import_program(program, [name.module])):
        for handler in service.handlers.values():
            if name_handler(handler) == name:
                return handler
    raise CannotLoad(f"importing the program doesn't declare {name.service}/{name.handler}")


def load_services(program: Program, names: Sequence[HandlerName]) -> list[ServiceLike]:
    """Imports the worker's version of a program, and returns the services that are complete.

    Raises:
        CannotLoad: The import is unsafe, fails, or declares none of the services.
    """
    missing: dict[str, set[HandlerName]] = {}
    for name in names:
        missing.setdefault(name.service, set()).add(name)
    services = []
    for service in _list_services(_import_program(program, [each.module for each in names])):
        expected = missing.get(service.service_name)
        if expected and expected.issubset(map(name_handler, service.handlers.values())):
            services.append(service)
            del missing[service.service_name]
    if not services:
        raise CannotLoad("importing the program doesn't declare its services")
    return services


def describe_changes(
    program: Program, handler: Handler[..., Any], original: bytes
) -> Iterator[str]:
    """Yields warnings about the loaded files that have changed since the worker started."""
    restored, newer = set[str](), set[str]()
    for module in sys.modules.copy().values():
        with suppress(AttributeError, KeyError, TypeError, OSError):  # it has no file
            members = object.__getattribute__(module, "__dict__")
            loader, path = members["__loader__"], members["__file__"]
            if isinstance(loader, _RememberedLoader):
                if loader.has_changed:
                    restored.add(path)
            elif _changed_at_ms(path) > program.loaded_at_ms:
                newer.add(path)
    if original and (code := code_of(handler)) and marshal.loads(original) != code:
        newer.add(code.co_filename)  # it was edited before the worker could remember it
    if newer:
        yield (
            f"{_list_files(newer)} changed after the worker started. The replay used the new "
            "version, so the values may differ from the original ones."
        )
    if restored := restored - newer:
        yield f"{_list_files(restored)} changed on disk. This report shows the worker's version."


class _RememberedFinder:
    """An import hook that prefers the worker's sources to the files on disk."""

    def __init__(self, sources: dict[str, Source]) -> None:
        self._sources = sources

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if (source := self._sources.get(name)) is None:
            return None
        return spec_from_file_location(name, source.path, loader=_RememberedLoader(name, source))


class _RememberedLoader(SourceFileLoader):
    def __init__(self, name: str, source: Source) -> None:
        super().__init__(name, source.path)
        self._content = source.content
        self.has_changed = True
        with suppress(OSError):
            self.has_changed = Path(source.path).read_bytes() != source.content
        if self.has_changed:  # an entry without a modification time is never refreshed
            lines = [f"{line}\n" for line in decode_source(source.content).split("\n")]
            linecache.cache[source.path] = len(source.content), None, lines, source.path

    def get_code(self, fullname: str) -> CodeType | None:
        if self.has_changed:  # the cached bytecode belongs to the new version
            return self.source_to_code(self._content, self.path)
        return super().get_code(fullname)


def _import_program(program: Program, modules: list[str]) -> list[ModuleType]:
    loaded_code.is_inspecting = True
    sys.path[:], sys.argv[:] = program.sys_path, program.argv
    sys.meta_path[:0] = [_RememberedFinder(program.sources), *program.finders]
    try:
        os.chdir(program.directory or os.getcwd())
    except OSError:  # a deployment has deleted it
        os.chdir("/")
    if program.is_strict:
        guard.install()
    try:
        return [*_import_modules(program, modules)]
    except CannotLoad:
        raise
    except BaseException as error:  # bulkhead: the import runs the program's code
        raise CannotLoad(f"importing the program raised {name_failure(error)}") from error


def _import_modules(program: Program, modules: list[str]) -> Iterator[ModuleType]:
    if program.needs_django:
        import_module("django").setup()
    for name in dict.fromkeys((program.main_module, *modules)):
        if name != _MAIN:
            yield import_module(name)
        elif name in program.sources and (script := _import_script(program.sources[name])):
            yield script
        elif name in modules:
            raise CannotLoad(
                "the handler is defined interactively, or in a script without an "
                '`if __name__ == "__main__":` guard'
            )


def _import_script(source: Source) -> ModuleType | None:
    """Runs a script without its main block. If it has none, runs nothing and returns None.

    The script keeps the name ``__main__``, because journals refer to classes by module.
    """
    tree = ast.parse(source.content, source.path)
    if not any(isinstance(each, ast.If) and _find_main_tests(each.test) for each in tree.body):
        return None
    for constant in _find_main_tests(tree):
        constant.value = ""
    module = sys.modules[_MAIN] = ModuleType(_MAIN)
    loader = _RememberedLoader(_MAIN, source)
    vars(module).update(__file__=source.path, __package__=source.package, __loader__=loader)
    exec(compile(tree, source.path, "exec", dont_inherit=True), vars(module))
    return module


def _find_main_tests(tree: ast.AST) -> list[ast.Constant]:
    """Returns every literal ``"__main__"`` that is part of a comparison."""
    nodes = (
        node for each in ast.walk(tree) if type(each) is ast.Compare for node in ast.walk(each)
    )
    return [node for node in nodes if isinstance(node, ast.Constant) and node.value == _MAIN]


def _list_services(modules: list[ModuleType]) -> Iterator[ServiceLike]:
    """Yields the modules' global services, which may have ``elsewhere=True``, then all others."""
    for value in [value for module in modules for value in vars(module).values()]:
        kind = type(value)  # `isinstance` would evaluate a lazy proxy
        is_object = issubclass(kind, type) and issubclass(value, Object)
        if issubclass(kind, Service) or (is_object and hasattr(value, "handlers")):
            yield value
        elif issubclass(kind, App):
            yield from value.services.values()
    yield from declared


def _changed_at_ms(path: str) -> int:
    # Deployments may preserve a file's mtime. Its ctime also changes when it gains a hard link.
    status = os.stat(path)
    return (status.st_ctime_ns if status.st_nlink == 1 else status.st_mtime_ns) // 1_000_000


def _list_files(paths: set[str]) -> str:
    text = ", ".join(map(display_path, sorted(paths)[:_NAMED_FILES_MAX]))
    others = len(paths) - _NAMED_FILES_MAX
    return f"{text} and {others:,} more" if others > 0 else text
