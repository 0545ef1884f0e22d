"""Keeps a rerun from overwriting an object's state with values from before its step.

An in-place change is detected when the handler waits, so it is recorded after the step that follows
it in the code. A rerun from that step discards the entry, but replays the code that made the
change. Storing the value again would overwrite whatever other calls have stored since.

Looking for changes before each command would avoid this, but would serialize the state once for
every step of a ``gather``, and wouldn't help with existing journals.

Lazy state is prefetched when the handler starts, so a rerun fetches the unused fields again.

A value that the handler has already read can't be replaced. If others have changed it since, the
rerun pauses instead of writing it. Raising a terminal error would invite a retry from the start,
which would repeat the steps that have just succeeded.
"""

from functools import partial
from typing import Any, TypeVar

from perdure.proto.runs import KEEP_STATE, RELOAD_STATE, Run
from perdure.sdk.api.states import StateField, States, read_state
from perdure.sdk.errors import NeedsCorrection
from perdure.sdk.protocol import commands
from perdure.sdk.protocol.notifications import Notification
from perdure.sdk.runtime.handler_attempt import HandlerAttempt

T = TypeVar("T")


class RerunStates(States):
    """The writable state of an invocation that replays commands from earlier runs."""

    def __init__(self, attempt: HandlerAttempt, run: Run) -> None:
        super().__init__(attempt, is_writable=True)
        # The last command retained from each earlier invocation. A rerun under the same id does
        # store the changes: it has either held the lock throughout, or rolled its workflow back.
        self._cuts = [part.last_command for part in run.retained if part.invocation]
        self._kept_at: dict[str, int] = {}  # the command at which each field was read or assigned
        self._already_stored: set[str] = set()
        self._last_inherited = max(self._cuts, default=0)
        self._last_retained = run.retained[-1].last_command
        # A run that continues from a failure discards no write, so every later change is new.
        self._complete_cut = self._last_retained if run.step_origin is not None else None
        self._outdated = set(attempt.start.changed_keys)
        self._seen: set[str] = set()  # the keys whose values the handler has read

    def read(self, field: StateField[T]) -> T:
        name = field.name
        if name in self._loaded and name not in self._values and self._should_read_again(name):
            del self._loaded[name]
            self._note_current(name, self.attempt.journal.last_command + 1)
        self._seen.add(name)
        return super().read(field)

    def look(self, field: StateField[Any]) -> Any:
        current = self.attempt.start.state
        if field.name in current and field.name not in self._values:
            return self._decode(field, current[field.name])
        return super().look(field)

    def after_fetch(self, key: str, command: int) -> None:
        self._seen.add(key)
        self._note_current(key, command)

    def before_write(self, key: str | None) -> None:
        """Pauses the invocation if the write could be based on an outdated value."""
        if self.attempt.journal.peek() is not None:
            return
        keys = self._outdated & {key} if key is not None else set(self._outdated)
        if conflicts := keys & self._seen:
            # The keys of a mapping may be personal data, and this message isn't encrypted.
            fields = ", ".join(sorted(conflicts & self._values.keys())) or "a mapping's entry"
            error = NeedsCorrection(
                f"this rerun would overwrite newer state: {fields} has changed since the original "
                "run read it. The object stays locked until you act. Either kill the rerun and "
                "finish its work manually, or interrupt it with a rerun from the start, which "
                "repeats every step. If you kill or cancel it, no compensations will run"
            )
            self.attempt.abort(error)
        self._outdated -= keys

    def _should_read_again(self, name: str) -> bool:
        """Returns whether to discard a prefetched value, which ``_reload`` may replace too late."""
        journal, loaded = self.attempt.journal, self._loaded[name]
        if (recorded := journal.peek()) is not None:
            return commands.fits(recorded, commands.eager_get(name, None), is_strict=False)
        is_outdated = self.attempt.start.state.get(name, loaded) != loaded
        is_after_step = journal.last_command > self._last_retained
        return is_outdated and is_after_step and self._last_inherited > 0

    def _note_current(self, key: str, command: int) -> None:
        if command > self._last_inherited:
            self._outdated.discard(key)

    def _keep(self, field: StateField[Any], value: Any, content: bytes | None = None) -> None:
        super()._keep(field, value, content)
        self._kept_at[field.name] = self.attempt.journal.last_command

    def _find_changes(self) -> None:
        cut = 0
        while self._cuts and self._cuts[0] < self.attempt.journal.last_command:
            cut = self._cuts.pop(0)
            stored = (name for name, at in self._kept_at.items() if at <= cut)
            self._already_stored = set() if cut == self._complete_cut else set(stored)
        super()._find_changes()
        self._already_stored.clear()
        # No new command may be recorded before the step that the latest rerun starts from.
        if cut and (not self._cuts or self.attempt.journal.peek() is not None):
            self._reload()

    def _reload(self) -> None:
        """Fetches the current values of the prefetched lazy fields that the handler hasn't used.

        Other calls may have changed them since the original run. The new values arrive before the
        result of the step that the rerun starts from, so the code after that step sees them.
        """
        attempt = self.attempt
        names = [name for name in self._loaded if name not in self._values]
        if not names or attempt.is_failing:
            return
        if attempt.record_if_new(RELOAD_STATE, lambda: b"true"):
            for name in names:
                completion = attempt.journal.next_completion()
                attempt.journal.add(commands.lazy_get(completion, name))
                command = attempt.journal.last_command
                attempt.listen(completion, partial(self._on_reloaded, name, command))

    def _on_reloaded(self, name: str, command: int, notification: Notification) -> None:
        self._loaded[name] = read_state(notification)
        if name not in self._values:
            self._note_current(name, command)

    def _send(self, field: StateField[Any], content: bytes) -> None:
        # Earlier releases stored the value again, so the journal records the decision.
        is_stored = field.name in self._already_stored
        if not (is_stored and self.attempt.record_if_new(KEEP_STATE, lambda: b"true")):
            super()._send(field, content)
