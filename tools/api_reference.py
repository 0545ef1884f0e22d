"""Generates docs/python/api.md from the docstrings of the public names.

Run ``make generate`` to update the page. A test checks that it is up to date.

The source is parsed rather than imported, so optional dependencies such as Django aren't needed.
In a docstring, indented blocks are Python examples. "See ``X``" becomes a link, and means that the
parameters are documented under ``X``.
"""

import ast
import re
from collections import Counter
from collections.abc import Iterator
from functools import cache
from inspect import cleandoc
from textwrap import dedent
from typing import NamedTuple

from tools.repository import ROOT

_HEAD = """# Python API

<!-- This page is generated. To update it, run `make generate`. -->
<!-- fmt:off -->

This page documents every public name in perdure's Python SDK. For an introduction, see the
[Python guide](../python.md).

Import names from `perdure`, unless their section specifies another module. Most classes that are
shown without a signature are returned by other functions, and the `Options` classes are lists of
keyword arguments. A `Duration` is a number of seconds or a `timedelta`, and `ExceptionTypes` is an
exception class or a tuple of them.
"""
# Each section has an introduction and its entries. A dotted name is relative to `perdure`.
_SECTIONS = {
    "Services, objects and workflows": (
        "",
        "Service Object Workflow handler Options ServiceOptions HandlerOptions App",
    ),
    "State and promises": ("", "state State mapping Entries promise Promise"),
    "Steps, retries and timeouts": (
        "",
        "step StepOptions Step Retry current_step CurrentStep resource",
    ),
    "Exactly-once transactions": ("", "create_step_table step_table prune_step_table"),
    "Transactional outbox": ("", "Outbox OutboxCall create_outbox_table outbox_table"),
    "Time, randomness and context": (
        "",
        "now scheduled_time sleep_until rng uuid4 invocation Info label logger",
    ),
    "Signals and awakeables": ("", "signal awakeable Awakeable resolve reject"),
    "Sagas, versioning and long loops": ("", "Saga changed continue_as_new"),
    "Calls between handlers": ("", "Handler BoundHandler CallOptions Call Sent running"),
    "Schedules, limits and batching": ("", "Schedule Pool Gather Unique"),
    "Streaming": ("", "stream streams.open streams.StreamWriter streams.StreamClosed Rewind"),
    "Clients": (
        "",
        "Client ClientCall Started Status Events Inspection Selection Listed Page BulkResult "
        "Refusal RetryNote Erasure RecordedStep Schedules ListedSchedule",
    ),
    "Synchronous client": (
        "",
        "SyncClient SyncCall SyncStarted SyncSelection SyncListed SyncSchedules",
    ),
    "Serving and embedding": ("", "lifespan connected Embedded aws_lambda"),
    "Middleware": ("", "handler_middleware step_middleware Attempt propagate"),
    "Serialization and encryption": ("", "register_type AesGcmCodec PayloadCodec decode_text"),
    "Exceptions": (
        "",
        "TerminalError StepFailed OutcomeUnknown AlreadyRunning Cancelled DeadlineExceeded "
        "RetryLater "
        "PauseForPeople InvocationPaused AccessRefused SendsRefused Unreachable "
        "UndecodablePayload OutsideStep OutsideHandler",
    ),
    "Testing": (
        "pytest provides the fixtures automatically. Import the rest from `perdure.testing`.",
        "Durable AsyncDurable Run Stub Stuck ReplayDiffers real_processes",
    ),
    "Synchronous handlers": (
        "`perdure.sync` provides the API for handlers that are written without `await`. The names "
        "below block instead of returning awaitables. It also re-exports {shared} unchanged.",
        "sync.Service sync.handler sync.step sync.sleep sync.sleep_until sync.signal "
        "sync.awakeable sync.Awakeable sync.mapping sync.Entries sync.promise sync.Promise "
        "sync.stream sync.running sync.Saga sync.wait sync.Pending SyncStep SyncHandler "
        "SyncBoundHandler SyncCallOptions SyncSent",
    ),
    "Django": (
        "Import these from `perdure.django`.",
        "django.Backend django.task_options django.run_task django.arun_task django.start_task "
        "django.TaskFailed django.as_call django.SyncDjangoClient django.DjangoClient "
        "django.SentMessage",
    ),
    "AI agents": (
        "Each adapter is a module in `perdure.ai`, and requires the extra for its framework.",
        "ai.pydantic_ai.Durable ai.openai_agents.durable_models ai.openai_agents.DurableModel "
        "ai.openai_agents.StateSession ai.openai_mcp.DurableMCPServer ai.langgraph.durable "
        "ai.langgraph.DurableModel ai.langgraph.to_state ai.google_adk.DurableModel "
        "ai.google_adk.DurableRunner ai.google_adk.StateSessions",
    ),
}
# Types that users receive, but don't import from `perdure`.
_RETURNED = {
    "django.clients": "django.SyncDjangoClient django.DjangoClient",
    "django.delivery": "django.SentMessage",
    "sdk.api.calls": "CallOptions",
    "sdk.api.context": "Info Awakeable",
    "sdk.api.handler_options": "Options ServiceOptions",
    "sdk.api.handlers": "BoundHandler",
    "sdk.api.mappings": "Entries",
    "sdk.api.promises": "Promise",
    "sdk.api.steps": "Step StepOptions",
    "sdk.api.sync": "SyncStep SyncHandler SyncBoundHandler SyncCallOptions SyncSent sync.Entries "
    "sync.Promise",
    "sdk.client.client_call": "ClientCall",
    "sdk.outbox.outbox": "OutboxCall",
    "sdk.client.schedules": "Schedules",
    "sdk.client.selection": "Page Refusal RetryNote",
    "sdk.client.started": "Status Events",
    "sdk.client.sync_client": "SyncCall SyncStarted SyncListed",
    "sdk.client.sync_schedules": "SyncSchedules",
    "sdk.client.sync_selection": "SyncSelection",
    "testing": "Durable AsyncDurable Run Stub Stuck ReplayDiffers real_processes",
}
_MODULE_OF = {name: module for module, names in _RETURNED.items() for name in names.split()}
_WITHOUT_CONSTRUCTOR = (
    "Attempt BulkResult Call CurrentStep Erasure Handler Inspection Listed PayloadCodec Rewind "
    "Selection Sent Started State Workflow streams.StreamWriter sync.Awakeable sync.Pending "
    "django.Backend django.SyncDjangoClient django.DjangoClient django.SentMessage "
    "django.TaskFailed ListedSchedule RecordedStep"
)
# The structs that `**options` stands for.
_OPTIONS = {
    **dict.fromkeys(("step", "sync.step"), "StepOptions"),
    **dict.fromkeys(("Service", "sync.Service", "Object"), "ServiceOptions"),
    **dict.fromkeys(
        ("handler", "sync.handler", "Service.handler", "sync.Service.handler"), "HandlerOptions"
    ),
}
# Members that only other modules of perdure use, or that implement a framework's interface.
_WITHOUT_MEMBERS = re.compile(r"App|State|(django|ai)\..*")
_INTERNAL = {
    "Service": "service_name service_kind handlers service_options documentation add_handler "
    "instance_for",
    "Object": "service_name service_kind handlers service_options documentation state_fields "
    "instance_for",
    "Handler": "run run_plainly target service kind final options signature is_async "
    "definition_name previous_definitions",
    "BoundHandler": "target",
    "Step": "options is_once scope process_function",
    "Retry": "delay is_mistake",
    "Saga": "take",
    "streams.StreamWriter": "push on_stored on_refused on_channel_end",
    "Client": "request fetch payloads",
    "SyncClient": "request",
    "Embedded": "fetch wait_failed",
    "AesGcmCodec": "full_coverage",
    "Durable": "loop send_value send_signal send_cancel settle read_journal read_stream "
    "find_reasons signal cancel rerun close patch tries",
    "AsyncDurable": "close",
    "Run": "end decode outcome",
    "Stub": "answer give repeat replace reset",
}
# Undocumented bases, whose methods are listed with these classes.
_MIXINS = {
    "App": "BaseApp",
    "Durable": "EngineDriver",
    "Started": "Handle",
    "SyncStarted": "SyncHandle",
}
_SECTION_TITLES = {"Args": "Parameters"}
_SECTION = re.compile(r"^(Args|Attributes|Returns|Yields|Raises):\n((?:    .*\n?)+)", re.MULTILINE)
_SEE = re.compile(r"\b[Ss]ee\s+``([\w.]+)``")
_WIDTH = 100
_PACKAGE = ROOT / "src" / "perdure"

Function = ast.FunctionDef | ast.AsyncFunctionDef
Definition = ast.ClassDef | Function


class Entry(NamedTuple):
    """A documented name, or a method or property of one.

    Attributes:
        required: The parameters and attributes that must have a description.
    """

    name: str
    signature: str
    docstring: str
    required: list[str]
    is_member: bool = False


def text() -> str:
    """Returns the whole page as Markdown."""
    parts = [_HEAD, "\n| Section | Names |\n| --- | --- |\n"]
    for title, (_, names) in _SECTIONS.items():
        links = ", ".join(_link(name) for name in names.split())
        parts.append(f"| [{title}](#{_slug(title)}) | {links} |\n")
    shared = [name for name in exported("sync") if f"sync.{name}" not in entries()]
    for title, (introduction, names) in _SECTIONS.items():
        parts.append(f"\n## {title}\n")
        if introduction:
            parts.append(f"\n{introduction.format(shared=', '.join(map(_link, shared)))}\n")
        parts += [_render(entry) for name in names.split() for entry in _read_entries(name)]
    return "".join(parts)


@cache
def entries() -> dict[str, Entry]:
    """Returns everything on the page by name, in order."""
    names = [name for _, names in _SECTIONS.values() for name in names.split()]
    return {entry.name: entry for name in names for entry in _read_entries(name)}


def described(entry: Entry) -> set[str]:
    """Returns the parameters and attributes that an entry describes or refers to."""
    found = {
        item.partition(":")[0].lstrip("*")
        for title, body in _SECTION.findall(entry.docstring)
        if title in ("Args", "Attributes")
        for item in _items(body)
    }
    for name in _SEE.findall(entry.docstring):
        if (other := _resolve(name, entry)) and other != entry.name:
            found |= described(entries()[other])
    return found


def exported(module: str) -> list[str]:
    """Returns a module's public classes and functions, including those that it re-exports."""
    names = list[str]()
    for node in _module(module).body:
        match node:
            case ast.Assign(targets=[ast.Name("__all__" | "_NAMES" | "_MODULES")]):
                names += [each for each in ast.literal_eval(node.value) if _find(module, each)]
            case ast.ClassDef() | ast.FunctionDef() if not node.name.startswith("_"):
                names.append(node.name)
    return sorted(set(names))


def is_shared(module: str, name: str) -> bool:
    """Returns whether a module exports the same definition as ``perdure`` does."""
    return _find(module, name) == _find("", name)


# --- Reading the source ---------------------------------------------------------------------------


@cache
def _module(name: str) -> ast.Module:
    path = _PACKAGE.joinpath(*name.split("."))
    return ast.parse(
        (path / "__init__.py" if path.is_dir() else path.with_suffix(".py")).read_text()
    )


@cache
def _find(module: str, name: str) -> tuple[str, list[Definition], str] | None:
    """Follows imports and aliases. Returns the module, the overloads and the docstring."""
    body = _module(module).body
    if found := [each for each in body if isinstance(each, Definition) and each.name == name]:
        return module, found, _docstring(found[-1])
    for number, node in enumerate(body):
        match node:
            case ast.Assign(targets=[ast.Name(alias)], value=ast.Name(target)) if alias == name:
                origin, after = _find(module, target), body[number + 1]
                assert origin and isinstance(after, ast.Expr)
                return *origin[:2], cleandoc(ast.literal_eval(after.value))
        for each in [node, *(node.body if isinstance(node, ast.If | ast.Try | ast.With) else ())]:
            is_ours = isinstance(each, ast.ImportFrom) and str(each.module).startswith("perdure.")
            if is_ours and name in [alias.asname or alias.name for alias in each.names]:
                original = next(a.name for a in each.names if name == (a.asname or a.name))
                return _find(each.module.removeprefix("perdure."), original)
    return None


def _locate(name: str) -> tuple[str, list[Definition], str]:
    module, _, own = name.rpartition(".")
    found = _find(_MODULE_OF.get(name, module), own)
    assert found, f"{name} doesn't exist"
    return found


def _docstring(node: Definition) -> str:
    """Returns a docstring without its common indentation, which ``cleandoc`` can overestimate."""
    lines = (ast.get_docstring(node, clean=False) or "").strip().splitlines()
    return "\n".join([*lines[:1], *(line[node.body[0].col_offset :] for line in lines[1:])])


def _methods(found: ast.ClassDef) -> dict[str, list[Function]]:
    methods = dict[str, list[Function]]()
    for each in found.body:
        if isinstance(each, Function) and not _has_decorator(each, f"{each.name}.setter"):
            methods.setdefault(each.name, []).append(each)
    return methods


def _has_decorator(node: Definition, name: str) -> bool:
    return name in map(ast.unparse, node.decorator_list)


@cache
def _read_entries(name: str) -> list[Entry]:
    """Returns the entry for a name, followed by those of its members."""
    module, definitions, docstring = _locate(name)
    found = definitions[-1]
    if not isinstance(found, ast.ClassDef):
        return [_read_function(name, module, definitions)]
    methods = _methods(found)
    if name in _MIXINS:
        for method, overloads in _methods(_find(module, _MIXINS[name])[1][-1]).items():
            methods.setdefault(method, overloads)
    hidden = _INTERNAL.get(name, "").split()

    signature, required = "", list[str]()
    constructor = methods.get("__init_subclass__" if name == "Object" else "__init__")
    if name not in _MODULE_OF and name not in _WITHOUT_CONSTRUCTOR.split():
        if constructor is None and name == "sync.Service":
            constructor = _methods(_locate("Service")[1][-1])["__init__"]
        if constructor is not None:
            parameters, required = _parameters(name, module, constructor)
            sections = _SECTION.finditer(_docstring(constructor[-1]))
            docstring = "\n\n".join([docstring, *(each[0] for each in sections)])
        else:
            is_keyword_only = name.startswith("ai.") or "kw_only" in (k.arg for k in found.keywords)
            fields = _fields(found)
            parameters = ["*"] * (is_keyword_only and bool(fields)) + [*fields.values()]
            required = [*fields]
        if name == "Object":
            signature = _join("class Name", ["Object", *(p for p in parameters if p != "*")])
        elif parameters:
            signature = _join(f"class {found.name}", parameters)
    if _WITHOUT_MEMBERS.fullmatch(name):
        return [Entry(name, signature, docstring, required)]
    required += [each for each in _attributes(found) if each not in [*hidden, *methods]]
    members = [
        _read_function(f"{name}.{method}", module, overloads)._replace(is_member=True)
        for method, overloads in methods.items()
        if not method.startswith("_") and method not in hidden
    ]
    return [Entry(name, signature, docstring, required), *members]


def _read_function(name: str, module: str, overloads: list[Function]) -> Entry:
    function = overloads[-1]
    result = ast.unparse(function.returns).strip("'") if function.returns else "None"
    if _has_decorator(function, "property"):
        return Entry(name, f"{function.name}: {result}", _docstring(function), [])
    parameters, required = _parameters(name, module, overloads)
    if len(overloads) > 1 and result == "Any":
        result = "None"  # it depends on the overload
    keyword = "async def" if isinstance(function, ast.AsyncFunctionDef) else "def"
    suffix = "" if result == "None" else f" -> {result}"
    signature = _join(f"{keyword} {function.name}", parameters, suffix)
    return Entry(name, signature, _docstring(function), required)


def _fields(found: ast.ClassDef) -> dict[str, str]:
    """Returns a class's public annotated fields by name, formatted as parameters."""
    return {
        name: _parameter(name, each.annotation, each.value)
        for each in found.body
        if isinstance(each, ast.AnnAssign)
        and not (name := ast.unparse(each.target)).startswith("_")
    }


def _attributes(found: ast.ClassDef) -> Iterator[str]:
    yield from _fields(found)
    for constructor in _methods(found).get("__init__", ()):
        for node in ast.walk(constructor):
            match node:
                case ast.Attribute(ast.Name("self"), name, ast.Store()) if name[0] != "_":
                    yield name


def _parameters(name: str, module: str, overloads: list[Function]) -> tuple[list[str], list[str]]:
    """Returns the formatted parameters, with all options spelled out, and those to describe."""
    arguments = overloads[-1].args
    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults
    found = {
        each.arg: _parameter(each.arg, each.annotation, default)
        for each, default in zip(positional, defaults, strict=True)
        if each.arg not in ("self", "cls")
    }
    if arguments.vararg and arguments.vararg.arg != "_":  # which exists only to report a mistake
        found[arguments.vararg.arg] = f"*{arguments.vararg.arg}"
    keywords, options = dict[str, str](), dict[str, str]()
    if name in _OPTIONS:
        options = _fields(_locate(_OPTIONS[name])[1][-1])
        if _OPTIONS[name] != "StepOptions":
            options = _fields(_locate("Options")[1][-1]) | options
    for overload in reversed(overloads):  # some keywords appear only in overloads
        for each, default in zip(overload.args.kwonlyargs, overload.args.kw_defaults, strict=True):
            if each.arg not in options:
                keywords.setdefault(each.arg, _parameter(each.arg, each.annotation, default))
    if (rest := arguments.kwarg) and not options:
        unpacked = re.search(r"Unpack\[(\w+)\]", ast.unparse(rest))
        if unpacked:
            fields = _fields(_find(module, unpacked[1])[1][-1])
            keywords |= {field: f"{shown} = ..." for field, shown in fields.items()}
        else:
            keywords[rest.arg] = f"**{rest.arg}"
    named = [*keywords.values(), *options.values()]
    needs_star = named and not arguments.vararg and not named[0].startswith("**")
    required = [*found, *keywords, *(["options"] if options else [])]
    shown = [*found.values(), *(["*"] if needs_star else []), *named]
    if positional_only := [each for each in arguments.posonlyargs if each.arg in found]:
        shown.insert(len(positional_only), "/")
    return shown, required


def _parameter(name: str, hint: ast.expr | None, default: ast.expr | None) -> str:
    kind = ast.unparse(hint).strip("'") if hint else "Any"
    is_useful = kind != "Any" and not re.search(r"Callable|Handler\[|Replaceable", kind)
    shown = f"{name}: {kind}" if is_useful else name
    if isinstance(default, ast.Call) and ast.unparse(default.func) == "msgspec.field":
        default = next(each.value for each in default.keywords if each.arg == "default")
    if default is None:
        return shown
    value = ast.unparse(default).replace("'", '"')
    is_constant = re.fullmatch(r"[A-Z_]{4,}( / 1000)?", value)  # the description gives its value
    return f"{shown}{' = ' if is_useful else '='}{'...' if is_constant else value}"


def _join(start: str, parameters: list[str], suffix: str = "") -> str:
    line = f"{start}({', '.join(parameters)}){suffix}"
    if len(line) <= _WIDTH:
        return line
    return f"{start}(\n" + "".join(f"    {each},\n" for each in parameters) + f"){suffix}"


# --- Rendering ------------------------------------------------------------------------------------


def _render(entry: Entry) -> str:
    blocks = [f"{'####' if entry.is_member else '###'} {_heading(entry.name)}"]
    if entry.signature:
        blocks.append(f"```\n{entry.signature}\n```")
    prose = _SECTION.sub("", entry.docstring).strip("\n")
    # An example may contain blank lines, so split only where unindented text begins or ends.
    for block in re.findall(r"(?:^    .*\n*)+|(?:^\S.*\n?)+", prose, re.MULTILINE):
        if block.startswith("    "):
            blocks.append(f"```python\n{dedent(block).rstrip()}\n```")
        else:
            blocks.append(_inline(block, entry))
    for title, body in _SECTION.findall(entry.docstring):
        if title in ("Returns", "Yields"):
            blocks.append(f"**{title}:** {_inline(body, entry)}")
            continue
        items = [item.partition(": ") for item in _items(body)]
        lines = [
            f"- {_label(title, name, entry)}: {_inline(words, entry)}" for name, _, words in items
        ]
        blocks += [f"**{_SECTION_TITLES.get(title, title)}:**", "\n".join(lines)]
    return "".join(f"\n{block}\n" for block in blocks)


def _label(section: str, name: str, entry: Entry) -> str:
    if name == "options" and entry.name in _OPTIONS:  # the signature spells them out
        return "Other keywords"
    return _link(name) if section == "Raises" else f"`{name}`"


def _items(body: str) -> list[str]:
    return [" ".join(each.split()) for each in re.split(r"\n(?=    \S)", body)]


def _inline(words: str, entry: Entry) -> str:
    """Converts a paragraph to Markdown, with links for classes, methods and "See" references."""

    def convert(code: re.Match[str]) -> str:
        is_reference = code[1] or code[2][0].isupper() or "." in code[2]
        target = _resolve(code[2], entry) if is_reference else None
        is_link = target and target != entry.name
        return (code[1] or "") + (_link(target, code[2]) if is_link else f"`{code[2]}`")

    return re.sub(r"(\b[Ss]ee )?``(.+?)``", convert, " ".join(words.split()))


def _resolve(name: str, entry: Entry) -> str | None:
    """Returns the entry that a docstring refers to. Adapters refer to their own module."""
    if entry.name.startswith("ai."):
        sibling = f"{entry.name.rpartition('.')[0]}.{name}"
        if sibling in entries():
            return sibling
    return name if name in entries() else None


def _link(name: str, label: str = "") -> str:
    code = f"`{label or name}`"
    return f"[{code}](#{_slug(_heading(name))})" if name in entries() else code


def _heading(name: str) -> str:
    """Returns an entry's heading. Anchors ignore case and dots, so some classes need a suffix."""
    is_ambiguous = _slug_counts()[_slug(name)] > 1 and name.rpartition(".")[2][0].isupper()
    return f"`{name}` (class)" if is_ambiguous else f"`{name}`"


@cache
def _slug_counts() -> Counter[str]:
    return Counter(map(_slug, entries()))


def _slug(title: str) -> str:
    return re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")


if __name__ == "__main__":
    print(text(), end="")
