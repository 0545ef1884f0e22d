"""Copies exceptions from the child process of a ``process=True`` step to the worker.

The copy keeps the exception's class, attributes, causes and traceback. Pickle alone isn't enough,
because it drops causes and tracebacks, and fails on many custom constructors and attributes.
"""

import ast
import pickle
import sys
from contextlib import suppress
from functools import cache
from importlib import import_module
from itertools import islice
from types import MemberDescriptorType, TracebackType
from typing import Any, NamedTuple

from perdure.core.processes.child_process import describe_exit
from perdure.sdk.errors import TerminalError, text_of


class PackedValue(NamedTuple):
    """A pickled value, with its ``str`` and ``repr`` as a fallback if it can't be unpickled."""

    content: bytes
    text: str = ""
    representation: str = ""


class _Class(NamedTuple):
    module: str
    qualname: str
    bases: "tuple[_Class, ...]"
    rank: int  # distinguishes classes with the same name, such as those made by a factory


class _Frame(NamedTuple):
    file: str
    function: str
    position: tuple[int, int, int, int]  # first and last line, first and last column


class PackedError(NamedTuple):
    """One serialized exception in the list returned by ``pack_error``.

    ``cause``, ``context`` and ``members`` (of an exception group) are indexes into that list.
    """

    kind: _Class
    text: str
    content: bytes  # the pickled exception, which is the only way to get native state
    args: list[PackedValue]
    attributes: dict[str, PackedValue]
    frames: list[_Frame]
    cause: int | None
    context: int | None
    members: list[int]


class _Placeholder:
    """A stand-in for an unpicklable value, with the same ``str`` and ``repr``."""

    def __init__(self, value: PackedValue) -> None:
        self._value = value

    def __str__(self) -> str:
        return self._value.text

    def __repr__(self) -> str:
        return self._value.representation


def pack_value(value: Any) -> PackedValue:
    content = _try_pickle(value)
    if not isinstance(value, str | bytes):
        with suppress(Exception):
            return PackedValue(content, str(value), repr(value))
    return PackedValue(content)


def unpack_value(value: PackedValue) -> Any:
    with suppress(Exception):
        return pickle.loads(value.content)
    return _Placeholder(value)


def make_exit_error(code: int | None) -> ChildProcessError:
    """Builds the error to raise when a step's process exits without replying."""
    ending = "without a result" if code is None else f"with {describe_exit(code)}"
    error = ChildProcessError(f"the step's process ended {ending}")
    vars(error)["returncode"] = code  # as on the errors of `subprocess`
    return error


def pack_error(error: BaseException) -> list[PackedError]:
    """Serializes an exception together with its causes, contexts and exception group members.

    The result is a flat list that starts with ``error`` itself.
    """
    errors, indexes = [error], {id(error): 0}

    def add(other: BaseException) -> int:
        if indexes.setdefault(id(other), len(errors)) == len(errors):
            errors.append(other)
        return indexes[id(other)]

    return [
        PackedError(
            _describe_class(type(each)),
            text_of(each),
            b"" if isinstance(each, BaseExceptionGroup) else _try_pickle(each),
            [pack_value(argument) for argument in each.args],
            {name: pack_value(value) for name, value in _read_attributes(each).items()},
            _read_frames(each.__traceback__),
            None if each.__cause__ is None else add(each.__cause__),
            None if each.__context__ is None else add(each.__context__),
            [*map(add, each.exceptions)] if isinstance(each, BaseExceptionGroup) else [],
        )
        for each in errors  # `add` extends the list during iteration
    ]


def unpack_error(packed: list[PackedError]) -> BaseException:
    errors = dict[int, BaseException]()

    def restore(index: int) -> BaseException:
        if index not in errors:
            errors[index] = _restore(packed[index], [*map(restore, packed[index].members)])
        return errors[index]

    for index, parts in enumerate(packed):
        error = restore(index).with_traceback(_make_traceback(parts.frames))
        is_suppressed = error.__suppress_context__  # assigning a cause would change it
        for name, other in (("__cause__", parts.cause), ("__context__", parts.context)):
            _set(error, name, None if other is None else restore(other))
        _set(error, "__suppress_context__", is_suppressed)
    return errors[0]


def _try_pickle(value: Any) -> bytes:
    with suppress(Exception):
        return pickle.dumps(value)
    return b""


def _set(error: BaseException, name: str, value: Any) -> None:
    """Sets an attribute on an exception, even if the exception is a frozen dataclass.

    Read-only native attributes are silently skipped.
    """
    if isinstance(getattr(type(error), name, None), property):
        vars(error)[name] = value
    else:
        with suppress(AttributeError, TypeError):  # a native attribute may be read-only
            BaseException.__setattr__(error, name, value)


def _read_attributes(error: BaseException) -> dict[str, Any]:
    attributes = dict[str, Any]()
    for kind in type(error).__mro__:
        for name, slot in vars(kind).items():
            # `AttributeError.obj` can be any object of the program, however large.
            if isinstance(slot, MemberDescriptorType) and (kind, name) != (AttributeError, "obj"):
                with suppress(AttributeError):
                    value = slot.__get__(error)
                    # Built-in slots return None when they are unset.
                    if value is not None or kind.__module__ != "builtins":
                        attributes[name] = value
    return attributes | vars(error)


def _restore(packed: PackedError, members: list[BaseException]) -> BaseException:
    kind = _find_class(packed.kind)
    with suppress(Exception):
        error: BaseException = pickle.loads(packed.content)
        if type(error) is kind and text_of(_fill(error, packed)) == packed.text:
            return error
    try:
        error = _fill(_allocate(kind, packed, members), packed)
    except TypeError:  # a native class that only its own library can instantiate
        kind = _make_stand_in(packed.kind)
        error = _fill(_allocate(kind, packed, members), packed)
    if text_of(error) != packed.text and not isinstance(error, TerminalError):
        with suppress(TypeError):  # the class is final
            error = _fill(_allocate(_with_fixed_text(kind), packed, members), packed)
            vars(error)["_fixed_text"] = packed.text
    return error


def _allocate(kind: Any, packed: PackedError, members: list[BaseException]) -> BaseException:
    """Creates an exception instance without calling its user-defined constructor."""
    base = kind
    while base.__module__ != "builtins":
        base = base.__base__
    args = (unpack_value(packed.attributes["message"]), members) if members else ()
    error: BaseException = base.__new__(kind, *args)
    return error


def _fill(error: BaseException, packed: PackedError) -> BaseException:
    _set(error, "args", tuple(map(unpack_value, packed.args)))
    for name, value in packed.attributes.items():
        _set(error, name, unpack_value(value))
    return error


def _describe_class(kind: type) -> _Class:
    bases = [each for each in kind.__bases__ if issubclass(each, BaseException)]
    rank = _find_namesakes(bases[0], kind.__qualname__).index(kind) if bases else 0
    return _Class(kind.__module__, kind.__qualname__, tuple(map(_describe_class, bases)), rank)


def _find_namesakes(base: type, qualname: str) -> list[type]:
    subclasses: list[type] = base.__subclasses__()
    return [each for each in subclasses if each.__qualname__ == qualname]


def _find_class(described: _Class) -> type:
    """Finds the worker's equivalent of an exception class that a child process reported.

    Returns a stand-in if the real class can't be found. This is a last resort, because the
    ``final`` and ``Retry.on`` options match exceptions by class.
    """
    with suppress(Exception):
        kind: Any = sys.modules.get(described.module) or import_module(described.module)
        for name in described.qualname.split("."):
            kind = getattr(kind, name)
        if isinstance(kind, type) and issubclass(kind, BaseException):
            return kind
    namesakes = _find_namesakes(_find_class(described.bases[0]), described.qualname)
    return (
        namesakes[described.rank] if described.rank < len(namesakes) else _make_stand_in(described)
    )


@cache
def _make_stand_in(described: _Class) -> type:
    """Creates a stand-in for a class that exists only in the step's process.

    The stand-in has the same name and base classes.
    """
    members = {"__module__": described.module, "__qualname__": described.qualname}
    name = described.qualname.rpartition(".")[2]
    return type(name, tuple(map(_find_class, described.bases)), members)


@cache
def _with_fixed_text(kind: type) -> type:
    """Subclasses the exception class ``kind`` so that ``str()`` returns a stored message.

    The subclass is used when a copied exception can't reproduce the original message.
    """
    members = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
    return type(kind.__name__, (kind,), {**members, "__str__": lambda self: self._fixed_text})


def _read_frames(trace: TracebackType | None) -> list[_Frame]:
    frames = list[_Frame]()
    while trace is not None:
        code, line = trace.tb_frame.f_code, trace.tb_lineno or 0
        instruction = max(trace.tb_lasti, 0) // 2
        first, last, start, end = next(islice(code.co_positions(), instruction, None), (None,) * 4)
        if first is None or last is None or start is None or end is None or first != line:
            first, last, start, end = line, line, -1, -1
        frames.append(_Frame(code.co_filename, code.co_name, (first, last, start, end)))
        trace = trace.tb_next
    return frames


def _make_traceback(frames: list[_Frame]) -> TracebackType | None:
    """Builds a traceback object from the source locations that a step's process has reported.

    A traceback needs real frames, which Python only creates by running code. For each location,
    this therefore compiles and runs a ``raise`` statement that appears to come from there.
    """
    trace = None
    for file, function, position in reversed(frames):
        names = "lineno", "end_lineno", "col_offset", "end_col_offset"
        at: dict[str, Any] = dict(zip(names, position, strict=True))
        statement = ast.Raise(ast.Name("LookupError", ast.Load(), **at), **at)
        code = compile(ast.Module([statement], []), file, "exec")
        try:
            exec(code.replace(co_name=function, co_qualname=function), {})
        except LookupError as error:
            assert error.__traceback__ is not None and error.__traceback__.tb_next is not None
            inner = error.__traceback__.tb_next
            trace = TracebackType(trace, inner.tb_frame, inner.tb_lasti, position[0])
    return trace
