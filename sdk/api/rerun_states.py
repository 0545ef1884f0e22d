"""Keeps a rerun from overwriting an object's state with values from before its step.

An in-place change is detected when the handler waits, so it is recorded after the step that follows
it in the code. A rerun from that step discards the entry, but replays the code that made the
change. Storing the value again would overwrite whatever other calls have stored since.

Looking for changes before each command would avoid this, but would serialize the state once for
every step of a ``gather``, and wouldn't help with existing journals.

Lazy state is prefetched when the handler starts, so a rerun fetches the unused fields again.
"""

from functools import partial
from typing import Any

from perdure.proto.runs import Run
from perdure.sdk.api.states import StateField, States, read_state
from perdure.sdk.protocol import commands
from perdure.sdk.protocol.journal import Notification
from perdure.sdk.runtime.handler_attempt import HandlerAttempt


class RerunStates(States):
    """The writable state of an invocation that replays commands from earlier runs."""

    def __init__(self, invocation: HandlerAttempt, run: Run) -> None:
        super().__init__(invocation, is_writable=True)
        # The last command retained from each earlier invocation. A rerun under the same id does
        # store the changes: it has either held the lock throughout, or rolled its workflow back.
        self._cuts = [part.last_command for part in run.retained if part.invocation]
        self._kept_at: dict[str, int] = {}  # the command at which each field was read or assigned
        self._already_stored: set[str] = set()

    def _keep(self, field: StateField[Any], value: Any, content: bytes | None = None) -> None:
        super()._keep(field, value, content)
        self._kept_at[field.name] = self.invocation.journal.last_command

    def _find_changes(self) -> None:
        cut = 0
        while self._cuts and self._cuts[0] < self.invocation.journal.last_command:
            cut = self._cuts.pop(0)
            self._already_stored = {name for name, at in self._kept_at.items() if at <= cut}
        super()._find_changes()
        self._already_stored.clear()
        # No new command may be recorded before the step that the latest rerun starts from.
        if cut and (not self._cuts or self.invocation.journal.peek() is not None):
            self._reload()

    def _reload(self) -> None:
        """Fetches the unused lazy fields again. Their values arrive before the step's result."""
        invocation = self.invocation
        names = [name for name in self._loaded if name not in self._values]
        if not names or invocation.is_failing:
            return
        if invocation.record_if_new("reload state", lambda: b"true"):
            for name in names:
                completion = invocation.journal.next_completion()
                invocation.listen(completion, partial(self._on_reloaded, name))
                invocation.journal.add(commands.lazy_get(completion, name))

    def _on_reloaded(self, name: str, notification: Notification) -> None:
        self._loaded[name] = read_state(notification)

    def _send(self, field: StateField[Any], content: bytes) -> None:
        # Earlier releases stored the value again, so the journal records the decision.
        is_stored = field.name in self._already_stored
        if not (is_stored and self.invocation.record_if_new("keep state", lambda: b"true")):
            super()._send(field, content)
