"""Finds failed steps whose exception class the program would no longer recognize.

``except`` and ``caused_by`` then take another branch. A replay reveals that only if the branches
differ before the end of the journal.
"""

import sys
from collections.abc import Iterator

from perdure.core.escaping import escape
from perdure.proto.step_errors import CLASSES
from perdure.sdk.errors import identify_class
from perdure.sdk.moved_classes import has_moved, is_gone, is_user_module
from perdure.sdk.protocol import wire
from perdure.sdk.protocol.journal import Journal
from perdure.sdk.serving.check import remedies
from perdure.sdk.serving.check.problems import ReplayProblem
from perdure.sdk.serving.replay import Recording


class ErrorClassCheck:
    """Looks up the classes that journals mention, once for each class."""

    def __init__(self) -> None:
        self._is_lost = dict[str, bool]()

    def find_problem(self, recording: Recording) -> ReplayProblem | None:
        for recorded in _read_classes(recording):
            if recorded not in self._is_lost:
                self._is_lost[recorded] = _is_lost(recorded)
            if self._is_lost[recorded]:
                module, _, name = recorded.partition(":")
                text = (
                    f"  recorded     a step that failed with {escape(module)}.{escape(name)}\n"
                    "  now          the program has no such class"
                )
                return ReplayProblem("error class", text, remedies.keep_class_name(module, name))
        return None


def _read_classes(recording: Recording) -> Iterator[str]:
    if CLASSES.encode() not in recording.frames:  # spares most journals a second parse
        return
    journal = Journal(recording.version)
    journal.feed(recording.frames)
    for each in journal.notifications:
        if each.kind == wire.FAILURE:
            yield from wire.read_failure(each.content).metadata.get(CLASSES, "").split()


def _is_lost(recorded: str) -> bool:
    module, _, name = recorded.partition(":")
    namesakes = [kind for kind in _list_subclasses(BaseException) if kind.__qualname__ == name]
    if any(identify_class(kind) == recorded or has_moved(recorded, kind) for kind in namesakes):
        return False
    if module not in sys.modules and is_user_module(module):
        # Either a step imports the module, or it was copied and the original was left behind.
        return any(is_user_module(kind.__module__) for kind in namesakes)
    return is_gone(recorded)


def _list_subclasses(base: type[BaseException]) -> Iterator[type[BaseException]]:
    for kind in type.__subclasses__(base):
        yield kind
        yield from _list_subclasses(kind)
