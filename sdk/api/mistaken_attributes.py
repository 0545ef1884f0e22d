"""Adds advice to the ``AttributeError`` for names that users know from other libraries."""

from typing import NoReturn


class MistakenAttribute:
    """An attribute that doesn't exist, and whose error explains what to write instead.

    Unlike ``__getattr__``, a descriptor doesn't slow down access to the class's real attributes.
    """

    def __init__(self, advice: str) -> None:
        self._advice = advice

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> NoReturn:
        subject = owner if instance is None else instance
        raise AttributeError(f"{subject!r} has no attribute {self._name!r}. {self._advice}")
