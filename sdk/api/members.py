"""Detects mistakes that would silently lose the data of an object or workflow.

Examples are assigning to an attribute that isn't a state field, and giving two fields one name.
"""

from collections.abc import Iterable, Mapping
from difflib import get_close_matches
from inspect import getattr_static, unwrap
from typing import TYPE_CHECKING, Any

from perdure.sdk.api.mappings import MappingField
from perdure.sdk.api.promises import PromiseField
from perdure.sdk.api.states import StateField
from perdure.sdk.api.steps import Step
from perdure.sdk.mistakes import isolating_check, issue_warning, log_warning
from perdure.sdk.source_location import describe_function, find_user_code

if TYPE_CHECKING:
    from perdure.sdk.api.handlers import Object

_RESERVED = ("key", "handlers", "state_fields")


def check_settable(instance: "Object", name: str) -> None:
    """Warns about setting a public attribute that isn't a state field.

    Such attributes are lost when the handler ends. This is only a warning because some programs use
    them for temporary values.

    Raises:
        AttributeError: The attribute is a mapping or promise, which can't be assigned.
    """
    kind = type(instance)
    if name.startswith("_") or isinstance(getattr(kind, name, None), StateField):
        return
    if name in kind.handlers and instance._states is None:
        return  # a test is mocking a handler on an object reference
    member = getattr_static(kind, name, None)
    if isinstance(member, MappingField):
        cure = f"It is a mapping, so use `self.{name}[key] = value`"
    elif isinstance(member, PromiseField):
        cure = f"It is a promise, so use `self.{name}.resolve(value)`"
    else:
        if not hasattr(type(member), "__set__"):  # properties define __set__
            text = _describe(kind, name, _find_cure(kind, name))
            issue_warning("lost-attribute", text, stacklevel=3)
        return
    raise AttributeError(_describe(kind, name, cure))


def _describe(kind: type[Any], name: str, cure: str) -> str:
    what = f"{find_user_code()} sets {kind.__name__}.{name}, which isn't state"
    return f"{what}, so the value is lost when the handler ends. {cure}"


def _find_cure(kind: type[Any], name: str) -> str:
    if name == "key":
        return "An object's key can't be changed"
    if close := get_close_matches(name, kind.state_fields, n=1):
        return f"Did you mean {close[0]}?"
    return (
        f"Declare `{name} = state(...)` in the class, or start the name with an underscore if the "
        "value is temporary"
    )


def check_members(kind: type[Any], members: Mapping[str, object], handlers: Iterable[str]) -> None:
    """Checks a newly defined ``Object`` or ``Workflow`` subclass for common mistakes.

    Warns if two handlers or two state fields have the same name. Also warns if a public class
    attribute is an empty list, dictionary or set. Such an attribute was probably meant to be state,
    but is allowed because it could be a cache.

    Raises:
        TypeError: A state field uses a reserved name, or a method is a ``process=True`` step.
    """
    owner = kind.__name__
    _check_init(kind)
    for name, each in vars(kind).items():
        is_own = name not in _RESERVED and not name.startswith("_")
        if is_own and isinstance(each, list | dict | set) and not each:
            what = type(each).__name__
            text = (
                f"{owner}.{name} is a single {what} that all objects share, and its contents are "
                f"lost when the process exits. Use `{name} = state(factory={what})`"
            )
            issue_warning("shared-attribute", text, stacklevel=3)
    for name, member in members.items():
        if isinstance(member, Step) and member.options.process:
            raise TypeError(
                f"{owner}.{name} can't use process=True, because `self` holds live state that "
                "can't be sent to a process. Make it a function, and pass it the values it needs"
            )
    fields = {name: each for name, each in members.items() if isinstance(each, StateField)}
    for name in _RESERVED:
        if name in fields:
            raise TypeError(
                f"{owner}.{name} can't be state, because the name is reserved. Rename it"
            )
    _warn_of_twins(f"{owner}: two fields are stored as", [each.name for each in fields.values()])
    _warn_of_twins(f"{owner}: two handlers are named", handlers)


@isolating_check()
def _check_init(kind: type[Any]) -> None:
    """Warns about an ``__init__`` that doesn't pass the key on to the base class.

    This isn't an error, because such an object still works if it is only called over HTTP.
    """
    code = getattr(unwrap(kind.__init__), "__code__", None)
    if "__init__" in vars(kind) and code is not None and "__init__" not in code.co_names:
        log_warning(
            "ignored-init",
            "%s defines __init__ (%s), but handlers run without calling it. Remove it, declare "
            "state in the class, as in `items = state(factory=list)`, and read the key from "
            "`self.key`",
            *(kind.__name__, describe_function(kind.__init__)),
        )


def _warn_of_twins(what: str, names: Iterable[str]) -> None:
    """Warns about each duplicate name, with a message that starts with ``what``."""
    known = set[str]()
    for name in names:
        if name in known:
            text = f"{what} {name}, so one overwrites the other. Rename one of them"
            issue_warning("duplicate-member", text, stacklevel=4)
        known.add(name)
