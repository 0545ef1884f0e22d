"""Declares a struct field as a configuration setting."""

from typing import Generic, TypeVar

import msgspec

from perdure.node.config.modes import Applies
from perdure.node.config.value_types import Kind

T = TypeVar("T")


class Declaration(msgspec.Struct, Generic[T], frozen=True):
    """A setting's default value, type, applicable run modes and documentation.

    msgspec fields can't carry custom metadata, so the declaration doubles as the field's
    ``default_factory``. Calling the declaration returns the default value.
    """

    default: T
    kind: Kind[T]
    applies: Applies
    meaning: str

    def __call__(self) -> T:
        return self.default


def setting(default: T, kind: Kind[T], applies: Applies, meaning: str) -> T:
    """Declares a setting in a configuration struct, in the style of ``dataclasses.field``.

    Args:
        default: The value to use if the setting isn't specified.
        kind: The value type, which parses and formats the setting.
        applies: The run modes and conditions in which the setting has an effect.
        meaning: The description shown in the configuration reference.
    """
    declared: T = msgspec.field(default_factory=Declaration(default, kind, applies, meaning))
    return declared
