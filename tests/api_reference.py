"""Generates docs/python/api.md from the docstrings of the public names; a test checks it.

``python -m tests.api_reference > docs/python/api.md``
"""

import ast
import re
from collections.abc import Iterator
from functools import cache
from inspect import cleandoc
from pathlib import Path

import perdure

_HEAD = """# Python API

<!-- Generated: python -m tests.api_reference > docs/python/api.md -->

All names are in `perdure`, and those for tests in `perdure.testing`. `perdure.sync` has the same
ones for handlers without `await`.
[Python services](../python.md) explains them.
"""
_GROUPS = {
    "Declaring": "Service Object Workflow handler Options state State mapping promise App "
    "register_type",
    "Steps": "step StepOptions Retry current_step CurrentStep resource create_step_table "
    "step_table prune_step_table",
    "In handlers": "awakeable resolve reject signal now sleep_until rng uuid4 changed invocation "
    "running stream logger Saga",
    "Calls of handlers": "Handler Call Sent Started Rewind Selection Listed BulkResult Erasure",
    "Middleware": "handler_middleware step_middleware Attempt propagate",
    "Errors": "TerminalError StepFailed RetryLater PauseForPeople Unreachable AccessRefused "
    "InvocationPaused OutsideStep OutsideHandler",
    "Running and calling": "lifespan connected Embedded Client SyncClient aws_lambda",
    "Testing": "Durable AsyncDurable Run Stub Stuck ReplayDiffers",
}
# Names that others take or return, beside those in `perdure`.
_PLACES = {
    "Options": "perdure.sdk.api.handler_options",
    "StepOptions": "perdure.sdk.api.steps",
    "Durable": "perdure.embed.testing.durable",
    "AsyncDurable": "perdure.embed.testing.async_durable",
    **dict.fromkeys(("Run", "Stuck", "ReplayDiffers"), "perdure.embed.testing.runs"),
    "Stub": "perdure.embed.testing.stubs",
    **perdure._PLACES,
}
# Made by perdure, not by users.
_WITHOUT_SIGNATURE = (
    "Object Workflow State Handler Call Sent Started Pending Durable AsyncDurable Run Stub Stuck "
    "ReplayDiffers Attempt CurrentStep Selection Listed BulkResult Erasure"
)
# Public for other modules of perdure only.
_INTERNAL = {
    "App": "copy find discover invoke encodes_payloads",
    "Durable": "loop send_value settle read_journal find_reasons signal cancel close",
    "AsyncDurable": "close",
    "Run": "end",
    "Stub": "answer give repeat replace reset",
    "Embedded": "fetch wait_failed",
    "Handler": "run run_plainly target",
    "Retry": "delay is_mistake",
    "Saga": "take",
    **dict.fromkeys(("Client", "SyncClient"), "request fetch"),
}
# Modules that are public by themselves.
_MODULES = {
    "Without `await`": {"sync": ("perdure.sdk.api.sync", "step sleep Pending")},
    "Agents": {
        "ai.pydantic_ai": ("perdure.ai.pydantic_ai", "Durable"),
        "ai.openai_agents": (
            "perdure.ai.openai_agents",
            "durable_models DurableModel StateSession",
        ),
        "ai.langgraph": ("perdure.ai.langgraph", "durable DurableModel"),
    },
}
_WIDTH = 90
_PARAGRAPH = "\n\n"
_ROOT = Path(perdure.__file__).parent

Function = ast.FunctionDef | ast.AsyncFunctionDef


def text() -> str:
    """Returns the whole page as Markdown."""
    grouped = {name for names in _GROUPS.values() for name in names.split()}
    groups = {**_GROUPS, "More": " ".join(sorted(_PLACES.keys() - grouped))}
    parts = [_HEAD]
    for title, names in groups.items():
        if names:
            parts.append(f"\n## {title}\n")
            parts += [_entry(_PLACES[name], name, name) for name in names.split()]
    for title, modules in _MODULES.items():
        parts.append(f"\n## {title}\n")
        for module, (place, names) in modules.items():
            parts += [_entry(place, name, f"{module}.{name}") for name in names.split()]
    return "".join(parts)


def _entry(place: str, name: str, title: str) -> str:
    found, text = _find(place, name)
    if isinstance(found, ast.ClassDef):
        signature = _signature_of_class(found)
        is_adapter = place.startswith("perdure.ai.")  # its methods are for the framework
        internal = _INTERNAL.get(name, "").split()
        members = "" if is_adapter else "".join(_members(found, internal))
        if name == "Started":  # it inherits most of its methods
            base, _ = _find(place, "Handle")
            assert isinstance(base, ast.ClassDef)
            members += "".join(_members(base, internal))
    else:
        signature, members = _signature(found), ""
    is_plain = name in _WITHOUT_SIGNATURE.split() or signature == "(*)"
    call = "" if is_plain else f"```\n{name}{signature}\n```\n\n"
    return f"\n### `{title}`\n\n{call}{_plain(text)}\n" + (f"\n{members}" if members else "")


@cache
def _module(place: str) -> ast.Module:
    path = _ROOT.joinpath(*place.split(".")[1:]).with_suffix(".py")
    return ast.parse(path.read_text())


def _find(place: str, name: str) -> tuple[ast.ClassDef | Function, str]:
    """Returns the definition of a name, and its docstring."""
    body = _module(place).body
    for number, node in enumerate(body):
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == name:
            found, _ = _find(place, ast.unparse(node.value))
            text = body[number + 1]
            assert isinstance(text, ast.Expr) and isinstance(text.value, ast.Constant)
            return found, cleandoc(str(text.value.value))
    definitions = [each for each in _definitions(body) if each.name == name]
    return _widest(definitions), _text_of(definitions[-1])


def _text_of(node: ast.ClassDef | Function) -> str:
    """Returns the docstring, with code as far to the right of the text as in the source."""
    first = node.body[0]
    lines = (ast.get_docstring(node, clean=False) or "").strip().splitlines()
    return "\n".join([*lines[:1], *(line[first.col_offset :] for line in lines[1:])])


def _definitions(body: list[ast.stmt]) -> list[ast.ClassDef | Function]:
    return [each for each in body if isinstance(each, ast.ClassDef | Function)]


def _widest(found: "list[ast.ClassDef | Function]") -> ast.ClassDef | Function:
    """Returns the overload with most parameters, or the only definition."""
    overloads = [each for each in found if "overload" in map(ast.unparse, each.decorator_list)]
    return max(overloads, key=_width) if overloads else found[-1]


def _width(function: ast.ClassDef | Function) -> int:
    assert isinstance(function, Function)
    return len(function.args.posonlyargs + function.args.args + function.args.kwonlyargs)


def _signature_of_class(found: ast.ClassDef) -> str:
    methods = {each.name: each for each in _definitions(found.body)}
    method = methods.get("__init__")
    if isinstance(method, Function):
        return _signature(method)
    fields = [each for each in found.body if isinstance(each, ast.AnnAssign)]
    return _joined(
        ["*", *(_parameter(each.target, each.annotation, each.value) for each in fields)]
    )


def _signature(function: Function) -> str:
    """Returns the parameters, with the types that a reader can use."""
    every, found = function.args, list[str]()
    plain = [*every.posonlyargs, *every.args]
    defaults = [None] * (len(plain) - len(every.defaults)) + every.defaults
    for argument, default in zip(plain, defaults, strict=True):
        if argument.arg not in ("self", "cls"):
            found.append(_parameter(argument, argument.annotation, default))
    if every.vararg is not None:
        found.append(f"*{every.vararg.arg}")
    elif every.kwonlyargs:
        found.append("*")
    for argument, default in zip(every.kwonlyargs, every.kw_defaults, strict=True):
        found.append(_parameter(argument, argument.annotation, default))
    if every.kwarg is not None:
        found.append(f"**{every.kwarg.arg}")
    result = ast.unparse(function.returns).strip("'") if function.returns else "None"
    is_useful = result != "None" and "_" not in result
    return _joined(found) + (f" -> {result}" if is_useful else "")


def _parameter(name: ast.AST, hint: ast.expr | None, default: ast.expr | None) -> str:
    kind = ast.unparse(hint).strip("'") if hint else ""
    shown = ast.unparse(name) if isinstance(name, ast.Name) else getattr(name, "arg", "")
    if kind and not re.search(r"Callable|Handler\[", kind):
        shown += f": {kind}"
    value = ast.unparse(default).replace("'", '"') if default else ""
    return f"{shown} = {value}" if value else shown


def _joined(parameters: list[str]) -> str:
    line = f"({', '.join(parameters)})"
    if len(line) <= _WIDTH:
        return line
    return "(\n" + "".join(f"    {each},\n" for each in parameters) + ")"


def _members(found: ast.ClassDef, internal: list[str]) -> Iterator[str]:
    """Yields a line for each public method and attribute that has a docstring."""
    for node in _definitions(found.body):
        text = _text_of(node)
        if node.name.startswith("_") or node.name in internal or not isinstance(node, Function):
            continue
        if not text:
            continue
        is_property = "property" in map(ast.unparse, node.decorator_list)
        signature = "" if is_property else re.sub(r"\s+", " ", _signature(node))
        yield f"- `{node.name}{signature}`: {_plain(text).partition(_PARAGRAPH)[0]}\n"


def _plain(text: str) -> str:
    return text.replace("``", "`")


if __name__ == "__main__":
    print(text(), end="")
