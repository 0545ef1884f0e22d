"""Callbacks that collect arguments and stack traces while a replay is being inspected."""

import asyncio
from typing import Any, Literal, Protocol

from perdure.sdk.errors import JournalMismatch


class Observer(Protocol):
    """Callbacks for inspecting what a handler does during one attempt."""

    def on_step(self, step: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Called just before a step is compared with the journal."""
        ...

    def on_call(
        self,
        kind: Literal["call", "send"],
        handler: Any,
        key: str,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> None:
        """Called just before a call or send is compared with the journal."""
        ...

    def on_message(
        self,
        kind: Literal["signal", "resolve", "reject"],
        name: str,
        arguments: dict[str, Any],
        has_secret: bool = False,
    ) -> None:
        """Called just before a signal, resolve or reject command is compared with the journal.

        ``has_secret`` is true if the declared type of the value has a secret field.
        """
        ...

    def on_abort(self) -> None:
        """Called when ``HandlerAttempt.abort`` fails the attempt, before the handler is unwound."""
        ...

    def on_mismatch(self, mismatch: JournalMismatch) -> None:
        """Called when a mismatch is about to end the attempt."""
        ...

    def on_halt(self, main: "asyncio.Task[bytes] | None") -> None:
        """Called when the attempt ends.

        The handler's tasks can still be inspected until ``HandlerAttempt.end_observation`` is
        called.
        """
        ...
