"""Declares a struct field as a configuration setting."""

from typing import Generic, TypeVar

import msgspec

from perdure.node.config.modes import Applies
from perdure.node.config.value_types import Kind

T = TypeVar("T")


class Declaration(msgspec.Struct, Generic[T], frozen=True):
    """A setting's definition, stored as the field's default factory for later introspection."""

    default: T
    kind: Kind[T]
    applies: Applies
    meaning: str

    def __call__(self) -> T:
        return self.default


def setting(default: T, kind: Kind[T], applies: Applies, meaning: str) -> T:
    """Returns a struct field that has the given default and carries the setting's definition."""
    declared: T = msgspec.field(default_factory=Declaration(default, kind, applies, meaning))
    return declared
