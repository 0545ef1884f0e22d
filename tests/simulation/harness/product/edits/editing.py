"""What a developer does to a handler: edits, their remedies, and the removal of those remedies."""

from collections.abc import Callable, Container
from functools import partial
from hashlib import sha256
from typing import NamedTuple

from msgspec.structs import replace
from tests.simulation.harness.product.edits import statements as t
from tests.simulation.harness.product.edits import stories as s

_Branch = Callable[[t.Body, t.Body], t.Body]  # returns the code for a new and an old branch


class Code(NamedTuple):
    """A handler's current body, and its previous ones from newest to oldest."""

    body: t.Body
    previous: tuple[tuple[str, t.Body], ...] = ()  # with their names

    @property
    def version(self) -> str:
        """A digest of the code. As with real files, a rollback restores an earlier version."""
        return sha256(repr(self).encode()).hexdigest()[:8]

    def superseded_by(self, body: t.Body, number: int) -> "Code":
        """Returns release ``number``, which keeps the current body as a previous definition."""
        older = ((f"run_before_{number}", self.body), *self.previous)
        return Code(body, tuple(each for each in older if each[1] != body))

    def statements(self) -> list[t.Statement]:
        return [*t.walk(sum((body for _, body in self.previous), self.body))]


def apply_edits(body: t.Body, edits: tuple[s.Edit, ...]) -> t.Body:
    """Edits a body without regard for invocations that are in flight."""
    for edit in edits:
        body = _apply(body, edit, lambda new, old: new)
    return body


def apply_with_guards(body: t.Body, release: s.Release, number: int) -> t.Body:
    """Edits a body, and keeps the old behaviour behind guards that are named after ``number``."""
    names = {}
    for index, edit in enumerate(release.edits):
        name = f"edit_{number}" if release.shares_guard else f"edit_{number}_{index}"
        names[name] = None
        body = _apply(body, edit, partial(_guard, name, release.guard))
    return (*map(t.Marker, names), *body) if release.guard == "variable" else body


def retire_guards(body: t.Body, retired: Container[str], deleted: Container[str]) -> t.Body:
    """Drops the old branches of some guards, and the lines of others that are already retired."""

    def change(statement: t.Statement) -> t.Body:
        match statement:
            case t.Marker(name, is_retired=True):
                return () if name in deleted else (statement,)
            case t.Marker(name) if name in retired:
                return (t.Marker(name, is_retired=True),)
            case t.Guard(name, style, new) if name in retired:
                return new if style == "variable" else (t.Marker(name, is_retired=True), *new)
        return (statement,)

    return t.rewrite(body, change)


def editable_blocks(body: t.Body) -> dict[int, tuple[int, ...]]:
    """Returns the blocks that can receive a statement, and the loops that repeat each of them."""
    blocks = t.walk_new_path(body)
    return {s.HANDLER: ()} | {
        each.token: loops for each, loops in blocks if isinstance(each, t.Helper | t.Loop)
    }


def _guard(name: str, style: t.GuardStyle, new: t.Body, old: t.Body) -> t.Body:
    return (t.Guard(name, style, new, old),)


def _apply(body: t.Body, edit: s.Edit, branch: _Branch) -> t.Body:
    """Applies one edit. It does nothing if a rollback or the shrinker has removed its subject."""
    if isinstance(edit, s.Insert):
        return _insert(body, edit, branch((edit.leaf,), ()))
    subjects = (each for each in t.walk_new_path(body) if each[0].token == edit.token)
    leaf, loops = next(subjects, (None, None))

    def substitute(new: t.Body) -> t.Body:
        # Earlier guards may have left several copies of the statement.
        return t.rewrite(body, lambda old: branch(new, (old,)) if is_subject(old) else (old,))

    def is_subject(statement: t.Statement) -> bool:
        return isinstance(statement, t.Leaf) and statement.token == edit.token

    match edit:
        case s.Remove() if leaf:
            return substitute(())
        case s.Rename(name=name) if leaf:
            return substitute((replace(leaf, name=name),))
        case s.Move(block=block) if leaf and editable_blocks(body).get(block) == loops:
            return _insert(substitute(()), edit, branch((leaf,), ()))
    return body


def _insert(body: t.Body, edit: s.Insert | s.Move, new: t.Body) -> t.Body:
    def change(block: t.Statement) -> t.Body:
        if not isinstance(block, t.Block) or block.token != edit.block:
            return (block,)
        index = edit.index % (len(block.body) + 1)
        return (replace(block, body=block.body[:index] + new + block.body[index:]),)

    [handler] = t.rewrite((t.Helper(s.HANDLER, body),), change)
    return handler.body
