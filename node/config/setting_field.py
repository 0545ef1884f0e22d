"""Declares a field of a struct as a setting. Pure."""

from typing import Generic, TypeVar

import msgspec

from perdure.node.config.modes import Applies
from perdure.node.config.value_types import Kind

T = TypeVar("T")


class Declaration(msgspec.Struct, Generic[T], frozen=True):
    """The definition of a setting. It is the factory of its field, by which it is found."""

    default: T
    kind: Kind[T]
    applies: Applies
    meaning: str

    def __call__(self) -> T:
        return self.default


def setting(default: T, kind: Kind[T], applies: Applies, meaning: str) -> T:
    """Returns a field with this default, which also carries the rest of the definition."""
    declared: T = msgspec.field(default_factory=Declaration(default, kind, applies, meaning))
    return declared
