"""Follows an invocation to the one that it waits for, and so on to the last one. Pure.

The search asks for one invocation after the other, so that its caller can read tables or ask other
nodes. It ends at an invocation that waits for no other one, or at one that it has met before:
then these wait for each other, and none of them can go on.
"""

from collections.abc import Callable, Generator, Iterable, Sequence
from itertools import pairwise

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.json_types import Given
from perdure.admin.api.invocations.awaited import AwaitedStep
from perdure.admin.api.invocations.status_reason import Reason
from perdure.admin.invocation_status import PublicStatus

OTHER_SERVICE = "another service"
"""Stands for the objects of services that the caller may not see."""

LINKS_MAX = 20
"""Length of a chain. What comes behind it isn't read."""

_READS_MAX = 256
_TOLD_MAX = 4


class Link(msgspec.Struct, kw_only=True):
    """An invocation in a chain. `unknown`: why its state can't be read now."""

    id: str
    target: Given[str] = UNSET
    status: Given[PublicStatus] = UNSET
    reason: Given[Reason] = UNSET
    unknown: Given[str] = UNSET


class Chain(msgspec.Struct, frozen=True):
    """Invocations of which each waits for the next one.

    ``circle``: the ids of those that wait for each other. ``is_cut``: there is more to follow.
    """

    links: list[Link]
    circle: list[str]
    is_cut: bool


Search = Generator[str, Link | None, Chain]
"""Yields the id of an invocation to read, and is sent the invocation, or None if it is unknown."""


def traverse(start: Link) -> Search:
    """Searches the invocations that one waits for."""
    search = _Search(start)
    circle = yield from search.visit([start.id])
    path = search.closed if circle else search.longest
    return Chain([search.links[id] for id in path], circle, search.is_cut and not circle)


def search_locally(start: Link, read: Callable[[str], Link | None]) -> Chain:
    """Runs a search with invocations that can be read at once."""
    search = traverse(start)
    try:
        next_id = next(search)
        while True:
            next_id = search.send(read(next_id))
    except StopIteration as end:
        chain: Chain = end.value
        return chain


def objects_of(links: Iterable[Link]) -> list[str]:
    """Returns the names of the keys for which the invocations of a circle wait.

    An object is named ``Service/key``, and a unique key is named after its handler.
    """
    links = list(links)
    waiting = (link for link in links if _waits_for_object(link))
    objects = {link.target.rpartition("/")[0] if link.target else OTHER_SERVICE for link in waiting}
    return sorted(objects | _unique_handlers(links))


def describe_circle(links: Sequence[Link]) -> str:
    """Returns what is wrong with invocations that wait for each other, and what helps."""
    objects = objects_of(links) or sorted({_name(link) for link in links})
    if len(objects) == 1 and _unique_handlers(links):
        return (
            f"{objects[0]} is waiting for a call with its own unique key: cancel one of the "
            "invocations, and change the code to send that call instead of awaiting it"
        )
    if len(objects) == 1:
        return f"{objects[0]} is waiting for itself: cancel one of its calls"
    names = f"{', '.join(objects[:-1])} and {objects[-1]}"
    return f"{names} are waiting for each other: cancel one of the calls"


def describe(chain: Chain) -> str:
    """Returns a chain as a sentence, which ends with what all of it waits for."""
    links = chain.links
    if chain.circle:
        end = describe_circle([link for link in links if link.id in chain.circle])
        return end if links[0].id in chain.circle else f"{_lead(links[0], links[1])}: {end}"
    if len(links) > _TOLD_MAX:
        skipped = f"{len(links) - 2} more in between"
        return f"{_lead(links[0], links[1])}; {skipped}; {_name(links[-1])}: {_text(links[-1])}"
    leads = [_lead(link, awaited) for link, awaited in pairwise(links)]
    return ": ".join([*leads, _text(links[-1])])


class _Search:
    """A search in depth. ``longest``: the longest path so far; ``closed``: one with a circle."""

    def __init__(self, start: Link) -> None:
        self.links = {start.id: start}
        self.longest = [start.id]
        self.closed: list[str] = []
        self.is_cut = False
        self._left: set[str] = set()  # nothing that these wait for closes a circle
        self._reads = 0

    def visit(self, path: list[str]) -> Generator[str, Link | None, list[str]]:
        """Returns the first circle behind the last invocation of a path, or an empty list."""
        if len(path) > len(self.longest):
            self.longest = path
        last = self.links[path[-1]]
        for id in _awaited_by(last):
            if id in path:
                if _must_end(last):
                    self.closed = path
                    return path[path.index(id) :]
                continue
            if id in self._left:
                continue
            if len(path) >= LINKS_MAX or self._reads >= _READS_MAX:
                self.is_cut = True
                continue
            if id not in self.links:
                self._reads += 1
                link = yield id
                if link is None or link.status == "completed":
                    self._left.add(id)
                    continue
                self.links[id] = link
            circle = yield from self.visit([*path, id])
            if circle and _must_end(last):
                return circle
        self._left.add(last.id)
        return []


def _waits_of(link: Link) -> list[AwaitedStep]:
    return (link.reason.waits_for or []) if link.reason else []


def _awaited_by(link: Link) -> list[str]:
    """Returns the invocations that one waits for."""
    return [each.invocation for each in _waits_of(link) if each.invocation]


def _waits_for_object(link: Link) -> bool:
    is_held = isinstance(link.reason, Reason) and link.reason.code == "key_held"
    return is_held and not any(each.is_unique for each in _waits_of(link))


def _unique_handlers(links: Sequence[Link]) -> set[str]:
    """Returns the targets of the links that another one waits for because of their unique key."""
    holders = {each.invocation for link in links for each in _waits_of(link) if each.is_unique}
    return {link.target or OTHER_SERVICE for link in links if link.id in holders}


def _must_end(link: Link) -> bool:
    """Returns whether an invocation goes on only when each one that it waits for has ended."""
    reason = link.reason
    return isinstance(reason, Reason) and (
        reason.waits_for_count == 1 or bool(reason.waits_for_all)
    )


def _lead(link: Link, awaited: Link) -> str:
    """Returns the beginning of a sentence about an invocation that waits for the next one."""
    reason = link.reason
    if isinstance(reason, Reason) and reason.code == "call":
        return reason.introduce(f"waiting for {_name(awaited)}")
    if isinstance(reason, Reason) and reason.code == "key_held" and reason.waits_for:
        if reason.waits_for[0].is_unique:
            return f"waiting for its unique key, held by {_name(awaited)}"
        position = f", position {reason.place}" if reason.place and reason.place > 1 else ""
        return f"waiting for key {reason.waits_for[0].name!r}{position}, held by {_name(awaited)}"
    return f"{_text(link)}; {_name(awaited)}"


def _name(link: Link) -> str:
    return link.target or link.id


def _text(link: Link) -> str:
    return link.reason.sentence if link.reason else f"can't be read: {link.unknown}"
