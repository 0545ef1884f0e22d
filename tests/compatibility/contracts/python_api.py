"""Lists the public Python names with their methods, attributes and parameters.

The source is parsed rather than imported, so the result is the same on every Python version, and
needs neither Django nor the agent frameworks. Unlike the API reference, the list includes aliases,
inherited members and undocumented members, because programs can use those too.
"""

import ast
import re
from collections.abc import Iterator
from functools import cache

from tools import api_reference
from tools.repository import ROOT

_PACKAGE = ROOT / "src" / "perdure"
# Relative to `perdure`.
_PUBLIC_MODULES = (
    "",
    "streams",
    "sync",
    "testing",
    "django",
    "django.testing",
    "ai.google_adk",
    "ai.langgraph",
    "ai.openai_agents",
    "ai.openai_mcp",
    "ai.pydantic_ai",
)
_PUBLIC_MEMBER = re.compile(r"[^_]\w*|__(?!class__|slots|post_init|repr)\w+__")

Function = ast.FunctionDef | ast.AsyncFunctionDef
Definition = tuple[str, list[ast.stmt]]
"""A module, and its statements that define a name. An overloaded function has several."""


def python_api_lines() -> Iterator[str]:
    """Yields a line for each name and member. A definition with several names is listed once."""
    modules = {
        f"{module}.{name}".lstrip("."): module
        for module in _PUBLIC_MODULES
        for name in _exported_names(module)
    }
    first_names: dict[ast.stmt, str] = {}
    for name, module in (modules | api_reference._MODULE_OF).items():
        definition = _find(module, name.rpartition(".")[2])
        assert definition, f"{name} is exported, but not defined"
        first_name = first_names.setdefault(definition[1][-1], name)
        yield from _describe(name, definition) if first_name == name else [f"{name} = {first_name}"]


def _exported_names(module: str) -> list[str]:
    scope = _module_scope(module)
    match scope.get("__all__"), scope.get("_MODULES"):
        case [ast.Assign(value=ast.List() as names)], _:
            return sorted(ast.literal_eval(names))
        case _, [ast.Assign(value=table)]:  # the package imports its names on first use
            lazy = ast.literal_eval(table)
            return sorted(lazy if module else " ".join(lazy.values()).split())
    return sorted(
        name
        for name, nodes in scope.items()
        if not name.startswith("_") and not isinstance(nodes[-1], ast.ImportFrom)
    )


def _describe(name: str, definition: Definition) -> Iterator[str]:
    module, nodes = definition
    match node := nodes[-1]:
        case ast.ClassDef():
            yield name
            for member, inner in sorted(_members(module, node).items()):
                if _PUBLIC_MEMBER.fullmatch(member):
                    yield from _describe(f"{name}.{member}", inner)
        case ast.FunctionDef() | ast.AsyncFunctionDef() if not _is_property(node):
            suffix = " async" if isinstance(node, ast.AsyncFunctionDef) else ""
            yield f"{name}({', '.join(_parameters(module, nodes))}){suffix}"
        case ast.AnnAssign():
            yield _with_default(name, node.value)
        case _:
            yield name


def _members(module: str, node: ast.ClassDef) -> dict[str, Definition]:
    """Returns a class's members, including those that it inherits from perdure's own classes."""
    members: dict[str, Definition] = {}
    for base in reversed(node.bases):
        match _find(module, ast.unparse(base).partition("[")[0]):
            case origin, [ast.ClassDef() as parent]:
                members |= _members(origin, parent)
    scope = _scope(node.body)
    for constructor in scope.get("__init__", ()):
        for inner in ast.walk(constructor):
            match inner:
                case ast.Attribute(ast.Name("self"), name, ast.Store()):
                    members[name] = module, [ast.Expr(inner)]
    return members | {name: (module, nodes) for name, nodes in scope.items()}


def _parameters(module: str, overloads: list[Function]) -> Iterator[str]:
    arguments = overloads[-1].args
    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults
    for argument, default in zip(positional, defaults, strict=True):
        if argument.arg not in ("self", "cls"):
            yield _with_default(argument.arg, default)
            if argument in arguments.posonlyargs[-1:]:
                yield "/"
    # A keyword that appears only in an overload is optional.
    keywords = {name.arg: ast.Constant(...) for each in overloads for name in each.args.kwonlyargs}
    keywords |= zip((each.arg for each in arguments.kwonlyargs), arguments.kw_defaults, strict=True)
    for name in filter(None, map(_unpacked_name, overloads)):
        origin, (options,) = _find(module, name)
        keywords |= dict.fromkeys(_members(origin, options), ast.Constant(...))
    if arguments.vararg or keywords:
        yield "*args" if arguments.vararg else "*"
    yield from (_with_default(name, keywords[name]) for name in sorted(keywords))
    if arguments.kwarg and not _unpacked_name(overloads[-1]):
        yield "**kwargs"


def _unpacked_name(function: Function) -> str | None:
    """Returns the name of the ``TypedDict`` that declares a function's keyword arguments."""
    rest = function.args.kwarg
    match = rest and re.search(r"Unpack\[(\w+)\]", ast.unparse(rest))
    return match and match[1]


def _with_default(name: str, default: ast.expr | None) -> str:
    """Shows only literal defaults, so that private constants can be renamed."""
    if default is None:
        return name
    return f"{name}={ast.unparse(default) if isinstance(default, ast.Constant) else '...'}"


def _is_property(node: Function) -> bool:
    return any(ast.unparse(each).endswith(("property", ".setter")) for each in node.decorator_list)


def _find(module: str, name: str) -> Definition | None:
    """Follows perdure's own imports to the definition of a name."""
    match nodes := _module_scope(module).get(name):
        case [ast.ImportFrom(origin, [alias])] if origin.partition(".")[0] == "perdure":
            return _find(origin.partition(".")[2], alias.name)
    return (module, nodes) if nodes else None


@cache
def _module_scope(module: str) -> dict[str, list[ast.stmt]]:
    path = _PACKAGE.joinpath(*module.split("."))
    path = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    return _scope(ast.parse(path.read_bytes()).body)


def _scope(body: list[ast.stmt]) -> dict[str, list[ast.stmt]]:
    """Returns the statements that define each name in a module or a class."""
    scope: dict[str, list[ast.stmt]] = {}
    for node in body:
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                scope.setdefault(node.name, []).append(node)
            case ast.Assign([ast.Name(name)], ast.Name(original)) if original in scope:
                scope[name] = scope[original]
            case ast.Assign(value=ast.Call(ast.Name("TypeVar" | "ParamSpec"))):
                pass
            case ast.Assign(value=ast.Call(ast.Name("MistakenAttribute"))):
                pass  # it only adds advice to the AttributeError
            case ast.ClassDef(name) | ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
                scope[name] = [node]
            case ast.ImportFrom():
                for alias in node.names:
                    scope[alias.asname or alias.name] = [ast.ImportFrom(node.module, [alias], 0)]
            case ast.If() | ast.Try() | ast.With():
                scope |= _scope(node.body)
    return scope
