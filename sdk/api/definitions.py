"""Chooses between a handler's current and previous definitions at the start of an attempt.

This module is loaded only by programs that use ``@handler.previous``.
"""

import inspect
import json
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from copy import copy
from functools import cached_property, partial
from hashlib import blake2b
from types import CodeType
from typing import TYPE_CHECKING, Any, TypeAlias

from perdure.proto.definition_stamps import (
    PREVIOUS_METADATA,
    STAMP_FIELD,
    SUPERSEDED_FIELD,
    VERSION_BYTES,
    Stamp,
    decode_stamp,
    encode_stamp,
)
from perdure.proto.input_declarations import SENDER_HEADER, is_same
from perdure.sdk.api.encoded_inputs import decode_input
from perdure.sdk.api.guard_names import find_guard_names, walk_code
from perdure.sdk.api.inputs import UnreadableInput, declared_by, read_input
from perdure.sdk.errors import TerminalError
from perdure.sdk.protocol import wire
from perdure.sdk.runtime.handler_attempt import HandlerAttempt, current_if_any
from perdure.sdk.runtime.trials import TrialResult, has_unknown_wait, run_trial
from perdure.sdk.serialization.signature import read_signature
from perdure.sdk.serialization.wrappers import as_function

if TYPE_CHECKING:
    from perdure.sdk.api.handlers import Handler

Definition: TypeAlias = "Handler[..., Any]"
_LABEL_BYTES = 3  # commands carry labels, and a collision would only cause a warning


class Definitions:
    """All definitions of one handler, newest first."""

    sources: Sequence[bytes] = ()  # the program's source files, which the ``App`` supplies

    def __init__(self, current: Definition, function: Callable[..., Any]) -> None:
        """Collects the definitions that ``current`` already has, and ``function`` as the oldest."""
        function = as_function(function)
        known = (current, *current.previous_definitions)
        check_previous(function, [each.function for each in known])
        self._current = current
        self.all = (*known, _make_previous(current, function))
        self.labels = {each: _make_label(each) for each in self.all[1:]}
        self.metadata = {PREVIOUS_METADATA: self._list_older(current)}

    async def choose(self, attempt: HandlerAttempt) -> Definition:
        """Returns the definition that an attempt must run, and stamps its commands accordingly."""
        if not (attempt.journal.commands_to_replay or attempt.start.entries_at_suspension):
            chosen = self.choose_for_input(attempt)
        else:
            chosen = self._find_stamped(attempt) or await self._find_best(attempt)
        stamp = Stamp(self._version, chosen.definition_name)
        attempt.journal.stamp = wire.data(STAMP_FIELD, encode_stamp(stamp))
        attempt.journal.stamp += wire.text(SUPERSEDED_FIELD, self._list_older(chosen))
        return chosen

    def choose_for_input(self, attempt: HandlerAttempt) -> Definition:
        """Returns the newest definition that reads the input best, or else the current one."""
        lost = dict[Definition, int]()
        for definition in self.all:
            with suppress(TerminalError, UnreadableInput):
                arguments = definition._read_input(attempt)
                if definition is self._current or _reads_everything(definition, attempt, arguments):
                    lost[definition] = self._count_lost_fields(definition, attempt, arguments)
                    if not lost[definition]:
                        break
        return min(lost, key=lost.__getitem__, default=self._current)

    def choose_for_arguments(
        self, running: Definition, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Definition:
        """Returns the definition whose signature a call of ``continue_as_new`` was written for.

        An unchanged body passes its own arguments, but it may have been edited to pass new ones.
        """
        candidates = (running, self._current)
        return next((each for each in candidates if _accepts(each, args, kwargs)), running)

    def choose_for_call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Definition:
        """Returns the definition whose signature a call of this handler was written for.

        Only previous definitions may use a previous signature. Anywhere else, it is a mistake.
        """
        caller = current_if_any()
        if caller is None or caller.definition in (None, caller.handler):
            return self._current
        candidates = []
        for definition in self.all:
            with suppress(TypeError):
                definition.signature.signature.bind(*args, **kwargs)
                candidates.append(definition)
        with caller.loop.hidden():  # validators and default factories must not affect the journal
            return min(
                (each for each in candidates if _accepts(each, args, kwargs)),
                key=lambda each: _count_ignored(each, _encode(each, args, kwargs)),
                default=candidates[0] if candidates else self._current,
            )

    def find_reader(self, caller: HandlerAttempt, called: Definition, payload: bytes) -> Definition:
        """Returns the definition that will run a call of ``called``, and so produce its result."""
        if called is self._current:
            return called
        with caller.loop.hidden():
            readers = (each for each in self.all if _can_read(each, payload))
            return min(readers, key=lambda each: _count_ignored(each, payload), default=called)

    def _count_lost_fields(
        self, definition: Definition, attempt: HandlerAttempt, arguments: dict[str, Any]
    ) -> int:
        """Counts the ignored fields of an input that was written for another signature.

        Those of other requests don't count, or a stray field could keep new calls on old code.
        """
        sent = attempt.journal.read_all_headers().get(SENDER_HEADER)
        declarations = filter(None, (sent, attempt.start.declared_input))
        if all(is_same(each, declared_by(self._current)) for each in declarations):
            return 0
        with attempt.loop.hidden():
            return _count_ignored(definition, _read_payload(attempt), arguments)

    def _list_older(self, definition: Definition) -> str:
        return "\n".join(self.labels[each] for each in self.all[self.all.index(definition) + 1 :])

    def _find_stamped(self, attempt: HandlerAttempt) -> "Definition | None":
        """Returns the definition that issued the last command, if this version of the code did."""
        stamp = decode_stamp(_read_last_command(attempt).get(STAMP_FIELD, b""))
        found = (each for each in self.all if stamp == (self._version, each.definition_name))
        return next(found, None)

    async def _find_best(self, attempt: HandlerAttempt) -> Definition:
        """Returns the newest of the definitions that match the journal best.

        Even that one may be incompatible. The attempt then fails with that definition's error.
        """
        superseded = _read_last_command(attempt).get(SUPERSEDED_FIELD, b"").decode().split()
        chosen = self._current
        best: TrialResult | None = None
        for definition in self.all:
            is_superseded = self.labels.get(definition) in superseded
            may_be_waiting = has_unknown_wait(attempt) and not is_superseded
            # If an edit has moved a guard into the invocation's past, its False is mistaken. An
            # older definition that has the same guard, but doesn't answer False, reveals this.
            old_branches = best.old_branches if best is not None else set()
            doubtful = old_branches and old_branches & self._guard_names[definition]
            if best is not None and not (any(best.misfit) or doubtful or may_be_waiting):
                continue
            try:
                arguments = definition._read_input(attempt)
            except (TerminalError, UnreadableInput):
                continue
            trial = await run_trial(attempt, partial(self._replay, definition))
            lost_fields = self._count_lost_fields(definition, attempt, arguments)
            misfit = trial.misfit._replace(is_superseded=is_superseded, lost_fields=lost_fields)
            trial = trial._replace(misfit=misfit)
            if best is None or _is_better(trial, best, doubtful):
                chosen, best = definition, trial
        return chosen

    async def _replay(self, definition: Definition, trial: HandlerAttempt) -> bytes:
        trial.definition = definition
        return await self._current._run(trial)

    @cached_property
    def _guard_names(self) -> dict[Definition, set[str]]:
        return {each: find_guard_names(each.function) for each in self.all}

    @cached_property
    def _version(self) -> bytes:
        """Identifies the code without a server's help, so that checks and workers agree."""
        digest = blake2b(digest_size=VERSION_BYTES)
        for source in sorted(self.sources):
            digest.update(source)
        for definition in self.all:  # not every function has a source file
            code = _code_of(definition)
            digest.update(b"%a" % [definition.definition_name, *_outline(code)])
        return digest.digest()


def check_previous(function: Any, known: Sequence[Callable[..., Any]]) -> None:
    """Raises ``TypeError`` unless ``function`` can join a handler's ``known`` functions."""
    handler = known[0].__name__
    if hasattr(function, "previous") or not callable(function):
        raise TypeError(
            f"@{handler}.previous takes a plain function, without the handler decorator. A "
            "previous definition uses the handler's current options"
        )
    if any(function.__name__ == each.__name__ for each in known):
        raise TypeError(
            f"{handler} already has a definition named {function.__name__}. Give each previous "
            f"definition its own name, such as {handler}_before_audit"
        )


def _is_better(older: TrialResult, newer: TrialResult, doubtful_guards: set[str]) -> bool:
    misfit = newer.misfit._replace(skips_wait=newer.skips_wait_of(older))
    if older.misfit == misfit:
        return not doubtful_guards <= older.old_branches
    return older.misfit < misfit


def _accepts(definition: Definition, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    try:
        return _can_read(definition, _encode(definition, args, kwargs))
    except TypeError:
        return False


def _encode(definition: Definition, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
    """Serializes arguments only to choose a definition, which then checks their types."""
    return definition.signature._replace(allows_losses=True).encode(args, kwargs)


def _can_read(definition: Definition, payload: bytes) -> bool:
    try:
        definition.signature.decode(payload)
    except TerminalError:
        return False
    return True


def _count_ignored(
    definition: Definition, payload: bytes, arguments: dict[str, Any] | None = None
) -> int:
    """Counts the fields of ``payload`` that are missing from the arguments decoded from it."""
    signature = definition.signature
    if arguments is None:
        arguments = signature.decode(payload)
    try:
        ignored = Counter(_list_fields(json.loads(payload)))
        if not arguments:
            return ignored.total() or int(not signature.arguments)  # a lone argument has no name
        read = Counter(_list_fields(json.loads(signature.encode((), arguments))))
    except (TypeError, ValueError):  # only JSON has fields
        return 0
    return (ignored - (read | Counter(arguments.keys()))).total()


def _list_fields(value: object) -> Iterator[str]:
    """Yields the names in a JSON value. Their depth depends on the number of parameters."""
    if isinstance(value, dict):
        yield from value
        value = [*value.values()]
    if isinstance(value, list):
        for item in value:
            yield from _list_fields(item)


def _make_previous(current: Definition, function: Callable[..., Any]) -> Definition:
    """Returns a copy of a handler with another body and signature."""
    previous = copy(current)
    vars(previous).update(
        function=function,
        definition_name=function.__name__,
        signature=read_signature(function, skips_self=current.kind is not None),
        is_async=inspect.iscoroutinefunction(function),
        _read_input=partial(_read_previous_input, previous),
    )
    return previous


def _read_previous_input(previous: Definition, attempt: HandlerAttempt) -> dict[str, Any]:
    try:
        return read_input(previous, attempt)
    except UnreadableInput:
        # The server assumes that every caller uses the latest signature, but some lag behind.
        with suppress(TerminalError):
            return previous.signature.complete(previous.signature.decode(_read_payload(attempt)))
        raise


def _read_payload(attempt: HandlerAttempt) -> bytes:
    return attempt.journal.input if attempt.payloads.codec is None else decode_input(attempt)


def _reads_everything(
    definition: Definition, attempt: HandlerAttempt, arguments: dict[str, Any]
) -> bool:
    """Returns whether a definition has read the whole input, or was the one that accepted it.

    Otherwise, a request with an invalid value in a new field would run old code that ignores it.
    """
    if attempt.start.declared_input == declared_by(definition):
        return True
    given = _read_payload(attempt)
    try:
        read = definition.signature.encode((), arguments)
        return given in (read, b"") or _has_fields(json.loads(read), json.loads(given))
    except (TypeError, ValueError):
        return False


def _has_fields(read: object, given: object) -> bool:
    """Returns whether every field of the JSON value ``given`` also occurs in ``read``."""
    if isinstance(given, dict):
        return isinstance(read, dict) and all(
            name in read and _has_fields(read[name], value) for name, value in given.items()
        )
    if isinstance(given, list) and isinstance(read, list):
        return all(map(_has_fields, read, given))
    return True


def _read_last_command(attempt: HandlerAttempt) -> dict[int, Any]:
    last = attempt.journal.last_recorded
    return dict(wire.fields(last.payload)) if last is not None else {}


def _code_of(definition: Definition) -> object:
    return getattr(inspect.unwrap(definition.function), "__code__", None)


def _make_label(definition: Definition) -> str:
    """Identifies a previous definition across releases.

    Its name may be reused for another body, and its bytecode depends on the Python version, so the
    label combines its name with the global names and attributes that it uses.
    """
    names = {name for code in walk_code(_code_of(definition)) for name in code.co_names}
    content = b"%a" % [definition.definition_name, *sorted(names)]
    return blake2b(content, digest_size=_LABEL_BYTES).hexdigest()


def _outline(value: object) -> Iterator[object]:
    """Yields the parts of a code object that are the same in every process."""
    if isinstance(value, CodeType):
        yield from (value.co_code, value.co_names)
        for constant in value.co_consts:
            yield from _outline(constant)
    elif not isinstance(value, frozenset):  # its order depends on the hash seed
        yield value
