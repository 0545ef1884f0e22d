"""Gives a handler's code stand-ins for functions of the standard library.

``time.time`` and its relatives aren't replaced, because libraries depend on their identity:
time-machine, for example, overwrites the C pointers of whatever it finds under these names.
Instead, looking one up returns a stand-in, but only to the program's own code, and only in a
handler or while the program is being imported. Everywhere else, a module's lookup runs no Python
code.

This is the only module that modifies built-in classes, which takes ``ctypes``.
"""

import gc
import sys
from collections.abc import Callable
from functools import lru_cache, update_wrapper
from importlib import import_module
from operator import attrgetter
from types import FrameType, ModuleType
from typing import Any

from perdure.sdk.runtime.call_origins import is_program, module_of
from perdure.sdk.runtime.lookups import ORIGINALS, STAND_INS, lookups
from perdure.sdk.serialization.frozen_dates import FREEZEGUN

CLOCK_LIBRARIES = ("django.utils.timezone.", "arrow.", "pendulum.", "tenacity.")
"""The modules that read a clock on behalf of their caller, and so get stand-ins too."""

Intercept = Callable[..., Any]
"""Receives the original function, the caller's frame and the arguments, and returns the result."""

_by_original: dict[int, "StandIn"] = {}
_seen_modules = set[str]()


class StandIn:
    """Passes each call to ``intercept``. Like a built-in function, it doesn't bind to instances."""

    def __init__(self, owner: Any, name: str, original: Any, intercept: Intercept) -> None:
        update_wrapper(self, original)
        self.original, self._intercept = original, intercept
        self._owner, self._name = owner, name

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        # freezegun replaces imported names too, but recognizes only the originals.
        if FREEZEGUN in sys.modules:
            frozen: Any = vars(self._owner).get(self._name)
            if getattr(frozen, "__module__", "") == FREEZEGUN:
                return frozen(*args, **kwargs)
        return self._intercept(self.original, sys._getframe().f_back, *args, **kwargs)

    def __eq__(self, other: object) -> bool:
        return self is other or bool(self.original == other)

    def __hash__(self) -> int:
        return hash(self.original)

    def __repr__(self) -> str:
        return repr(self.original)

    def __reduce__(self) -> tuple[Any, ...]:
        from pkgutil import resolve_name  # rarely needed

        if isinstance(self._owner, ModuleType):
            return resolve_name, (f"{self._owner.__name__}:{self._name}",)
        return getattr, (self._owner, self._name)


def replace_function(module: ModuleType, name: str, intercept: Intercept) -> StandIn:
    """Replaces a module's function for all callers."""
    original = vars(module)[name]
    made = vars(module)[name] = _by_original[id(original)] = StandIn(
        module, name, original, intercept
    )
    return made


def intercept_lookups(module: ModuleType, intercepts: dict[str, Intercept]) -> None:
    """Gives the program stand-ins for some of a module's functions, and leaves others theirs."""
    members = {name: _ModuleMember(module, name, each) for name, each in intercepts.items()}
    for view, descriptors in ((ORIGINALS, {}), (STAND_INS, members)):
        holder = type("holder", (), descriptors)()
        holder.__dict__ = vars(module)
        setattr(view, module.__name__, holder)
    names: dict[str, Any] = {
        name: property(
            attrgetter(f"_lookups.view.{module.__name__}.{name}"), each.__set__, each.__delete__
        )
        for name, each in members.items()
    }
    # cloudpickle recognizes only plain modules.
    names |= {"_lookups": lookups, "__reduce__": lambda _: (import_module, (module.__name__,))}
    # Without this hook, Python 3.14 would specialize lookups to read the module's dictionary.
    names["__getattr__"] = ModuleType.__getattribute__
    module.__class__ = type("module", (ModuleType,), names)


def intercept_class_method(kind: type[Any], name: str, intercept: Intercept) -> None:
    """Like ``intercept_lookups``, for a class that is implemented in C."""
    import ctypes  # only workers need it

    (members,) = gc.get_referents(vars(kind))  # the class is immutable, and ``vars`` gives a proxy
    members[name] = _ClassMember(name, members[name], intercept)
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(kind))


def rebind_imports() -> None:
    """Updates the names that new modules of the program have imported, as in `from time import`."""
    if len(sys.modules) == len(_seen_modules):
        return
    modules = sys.modules.copy()
    for name in modules.keys() - _seen_modules:
        if type(module := modules[name]) is ModuleType:
            names = vars(module)
            if is_program(name, names.get("__file__")):
                names |= {
                    k: _by_original[id(v)] for k, v in [*names.items()] if id(v) in _by_original
                }
    _seen_modules.clear()
    _seen_modules.update(modules)


class _ModuleMember:
    def __init__(self, module: ModuleType, name: str, intercept: Intercept) -> None:
        original = vars(module)[name]
        self._name, self._stand_in = name, StandIn(module, name, original, intercept)
        _by_original[id(original)] = self._stand_in

    def __get__(self, module: object, _: object) -> Any:
        try:
            value = module.__dict__[self._name]
        except KeyError:
            raise AttributeError(self._name) from None
        is_wanted = value is self._stand_in.original and _wants_stand_in(sys._getframe().f_back)
        return self._stand_in if is_wanted else value  # a test's mock takes precedence

    def __set__(self, module: object, value: Any) -> None:
        vars(module)[self._name] = value.original if value is self._stand_in else value

    def __delete__(self, module: object) -> None:
        del vars(module)[self._name]


class _ClassMember:
    def __init__(self, name: str, original: Any, intercept: Intercept) -> None:
        self._name, self._bind, self._intercept = name, original.__get__, intercept
        self.__doc__ = original.__doc__

    def __get__(self, _: object, kind: Any) -> Any:
        if lookups.view is STAND_INS and _wants_stand_in(sys._getframe().f_back):
            return StandIn(kind, self._name, self._bind(None, kind), self._intercept)
        return self._bind(None, kind)


def _wants_stand_in(frame: FrameType | None) -> bool:
    if frame is None:
        return False
    module = module_of(frame)
    return is_program(module, frame.f_code.co_filename) or _is_clock_library(module)


@lru_cache(maxsize=4096)
def _is_clock_library(module: str) -> bool:
    return f"{module}.".startswith(CLOCK_LIBRARIES)
