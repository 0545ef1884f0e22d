"""Traverses the wait-for graph of invocations to find root causes and deadlocks.

The search is a generator that requests one invocation at a time, so its caller can either read
local tables or query other nodes. A path ends at an invocation that isn't waiting for another, or
when it forms a cycle, which indicates a deadlock. Among several paths, the search picks the one
that ends at the invocation most in need of attention.
"""

from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Literal

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.json_types import Given
from perdure.admin.api.invocations.awaited import AwaitedStep
from perdure.admin.api.invocations.reason_json import Reason, ReasonCode
from perdure.admin.api.invocations.wait_reasons import waits
from perdure.admin.invocation_status import PublicStatus

OTHER_SERVICE = "another service"
"""A placeholder for objects of services that the caller may not see."""

LINKS_MAX = 20
"""The maximum length of a chain. Invocations beyond it aren't read."""

_READS_MAX = 256
_TOLD_MAX = 4

# How urgently an invocation needs attention. Stopped invocations never continue on their own.
_STOPPED, _FAILING, _SUSPICIOUS = 3, 2, 1
_URGENCY: dict[ReasonCode, int] = {
    "gave_up": _STOPPED,
    "by_operator": _STOPPED,
    "service_paused": _STOPPED,
    "code_changed": _STOPPED,
    "failing": _FAILING,
    "no_process": _FAILING,
    "host_missing": _FAILING,
    "crash_suspect": _FAILING,
    "worker_disconnected": _FAILING,
    "worker_unresponsive": _FAILING,
    "silent": _SUSPICIOUS,
}


class Link(msgspec.Struct, kw_only=True):
    """One invocation in a chain of invocations, each of which is waiting for the next.

    If its state can't be read, `unknown` explains why.
    """

    id: str
    target: Given[str] = UNSET
    status: Given[PublicStatus] = UNSET
    reason: Given[Reason] = UNSET
    unknown: Given[str] = UNSET


class Chain(msgspec.Struct, frozen=True):
    """A sequence of invocations, each of which is waiting for the next."""

    links: list[Link]
    # The IDs of the invocations that form a deadlock cycle, if there is one.
    circle: list[str]
    # True if the search was truncated by a limit.
    is_cut: bool


Search = Generator[str, Link | None, Chain]
"""A search of the wait-for graph that leaves the I/O to its caller.

The generator yields the ID of each invocation that it needs. The caller sends back that
invocation's ``Link``, or None if it isn't found. The generator's return value is the resulting
``Chain``.
"""


def urgency_of(reason: Given[Reason]) -> int:
    """Returns how urgently an invocation needs an operator's attention, or 0 if it doesn't."""
    if reason is UNSET:
        return 0
    # A step that keeps failing is "working" during each of its attempts.
    return max(_URGENCY.get(reason.code, 0), _FAILING if reason.error else 0)


def blocker_of(chain: Chain) -> Given[Literal["failing", "paused"]]:
    """Returns the condition of the invocation that a chain leads to, if it needs attention."""
    first, last = chain.links[0], chain.links[-1]
    if last is first or urgency_of(last.reason) < _FAILING:
        return UNSET
    is_held = last.reason is not UNSET and last.reason.code == "service_paused"
    return "paused" if is_held or last.status == "paused" else "failing"


def awaited_by(link: Link) -> list[str]:
    """Returns the IDs of the awaited invocations listed in ``link.reason``."""
    return [each.invocation for each in _waits_of(link) if each.invocation]


def has_unnamed_waits(link: Link) -> bool:
    """Returns whether an invocation's status reason lists only part of what it is waiting for."""
    reason = link.reason
    if reason is UNSET:
        return False
    return bool(reason.waits_for_more) or (reason.waits_for_count or 0) > len(_waits_of(link))


def must_wait(link: Link, id: str) -> bool:
    """Returns whether the invocation ``link`` needs invocation ``id`` to finish before continuing.

    A status reason may list only part of what an invocation is waiting for. In that case, ``id`` is
    assumed to be awaited even if it isn't listed.
    """
    reason = link.reason
    if reason is UNSET or not (reason.waits_for_count == 1 or reason.waits_for_all):
        return False
    return id in awaited_by(link) or has_unnamed_waits(link)


def traverse(start: Link, leads: Mapping[str, str] | None = None) -> Search:
    """Finds out what ``start`` is ultimately waiting for, by following one wait after another.

    The resulting chain ends at a deadlock if one is found, and otherwise at the most likely root
    cause.

    ``leads`` holds hints from the more thorough search in ``find_leads``. An entry ``{A: B}`` means
    that B is visited first after A, even if A's status reason doesn't mention B.
    """
    search = _Search(start, leads or {})
    circle = yield from search.visit([start.id])
    path = search.closed if circle else search.best
    return Chain([search.links[id] for id in path], circle, search.is_cut and not circle)


def search_locally(start: Link, read: Callable[[str], Link | None]) -> Chain:
    """Finds the chain of invocations that ``start`` is waiting for, without querying other nodes.

    This runs ``traverse`` synchronously, and calls ``read`` to look up each invocation.
    """
    search = traverse(start)
    try:
        next_id = next(search)
        while True:
            next_id = search.send(read(next_id))
    except StopIteration as end:
        chain: Chain = end.value
        return chain


def objects_of(links: Iterable[Link]) -> list[str]:
    """Returns display names for the objects and unique keys that are involved in a deadlock.

    An object is shown as ``Service/key``. A unique key is shown as the name of its handler.
    """
    links = list(links)
    waiting = (link for link in links if _waits_for_object(link))
    objects = {link.target.rpartition("/")[0] if link.target else OTHER_SERVICE for link in waiting}
    return sorted(objects | _unique_handlers(links))


def describe_circle(links: Sequence[Link]) -> str:
    """Describes a deadlock, and how to resolve it."""
    objects = objects_of(links) or sorted({_name(link) for link in links})
    if len(objects) == 1 and _unique_handlers(links):
        is_debounced = any(each.is_debounced for link in links for each in _waits_of(link))
        call = "its own next run" if is_debounced else "a call with its own unique key"
        return (
            f"{objects[0]} is waiting for {call}: cancel one of the invocations, and change the "
            "code to send that call instead of awaiting it"
        )
    advice = _advise_on_cleanup(links)
    if len(objects) == 1:
        return f"{objects[0]} is waiting for itself: {advice or 'cancel one of its calls'}"
    names = f"{', '.join(objects[:-1])} and {objects[-1]}"
    return f"{names} are waiting for each other: {advice or 'cancel one of the calls'}"


def describe(chain: Chain) -> str:
    """Describes a chain in one sentence, which ends with the root cause."""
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
    """A depth-first search of the wait-for graph."""

    def __init__(self, start: Link, leads: Mapping[str, str]) -> None:
        self.links = {start.id: start}
        # The path to the most likely root cause so far.
        self.best = [start.id]
        self._leads = leads
        # The path on which a cycle was found.
        self.closed: list[str] = []
        self.is_cut = False
        self._left: set[str] = set()  # fully explored without finding a cycle
        self._reads = 0

    def visit(self, path: list[str]) -> Generator[str, Link | None, list[str]]:
        """Searches onward from the last invocation in ``path``, updating ``best`` along the way.

        Yields IDs to look up, as described for ``Search``. Returns the IDs in the first deadlock
        cycle that it finds, or an empty list.
        """
        if self._rank(path) > self._rank(self.best):
            self.best = path
        last = self.links[path[-1]]
        lead = [self._leads[last.id]] if last.id in self._leads else []
        for id in dict.fromkeys([*lead, *awaited_by(last)]):
            if id in path:
                # A cycle isn't a deadlock if some other result could still end the wait.
                if must_wait(last, id):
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
            if circle and (last.id not in circle or must_wait(last, id)):
                return circle
        self._left.add(last.id)
        return []

    def _rank(self, path: list[str]) -> tuple[int, int]:
        return urgency_of(self.links[path[-1]].reason), len(path)


def _advise_on_cleanup(links: Sequence[Link]) -> str:
    """Returns the way out of a deadlock in which cancelling the wrong call would skip cleanup."""
    blocked = next(filter(_waits_for_object, links), None)
    for link in links:
        if link.reason and link.reason.waits_to_rerun:
            return f"kill the rerun {link.id}, let its earlier calls clean up, and rerun it again"
        if link.reason and link.reason.waits_to_compensate and blocked is not None:
            return (
                f"cancel {blocked.id} so that the saga can compensate, and then finish the cleanup "
                "that made that call. Change the code to send the call instead of awaiting it"
            )
    return ""


def _waits_of(link: Link) -> list[AwaitedStep]:
    return (link.reason.waits_for or []) if link.reason else []


def _waits_for_object(link: Link) -> bool:
    is_held = isinstance(link.reason, Reason) and link.reason.code == "key_held"
    return is_held and not any(each.is_unique for each in _waits_of(link))


def _unique_handlers(links: Sequence[Link]) -> set[str]:
    """Returns display names for the unique keys that the given invocations are waiting for.

    A key is shown as the target of the invocation that holds it, such as ``Service/handler``. Keys
    whose holder isn't in ``links`` are omitted.
    """
    holders = {each.invocation for link in links for each in _waits_of(link) if each.is_unique}
    return {link.target or OTHER_SERVICE for link in links if link.id in holders}


def _lead(link: Link, awaited: Link) -> str:
    """Returns a clause that connects ``link`` to the next invocation in the chain, ``awaited``.

    Examples are "waiting for Cart/42/checkout" and "failed because of Payments/charge".
    """
    reason = link.reason
    if isinstance(reason, Reason) and link.status == "completed":
        if reason.error and awaited.reason and reason.error == awaited.reason.error:
            return f"failed because of {_name(awaited)}"
        return f"{_text(link)}; before that, its call to {_name(awaited)}"
    if isinstance(reason, Reason) and not _may_await(link, awaited):
        return f"{_text(link)}; it has also called {_name(awaited)}"
    if isinstance(reason, Reason) and reason.code == "several":
        return reason.introduce(f"{_count_waits(reason)} {_name(awaited)}")
    if isinstance(reason, Reason) and reason.code == "call":
        return reason.introduce(f"waiting for {_name(awaited)}")
    if isinstance(reason, Reason) and reason.code == "key_held" and reason.waits_for:
        if reason.waits_for[0].is_debounced:
            return f"waiting for the previous run, {_name(awaited)}"
        if reason.waits_for[0].is_unique:
            return f"waiting for its unique key, held by {_name(awaited)}"
        position = f", position {reason.place}" if reason.place and reason.place > 1 else ""
        return f"waiting for key {reason.waits_for[0].name!r}{position}, held by {_name(awaited)}"
    return f"{_text(link)}; {_name(awaited)}"


def _may_await(link: Link, other: Link) -> bool:
    """Returns whether the invocation ``link`` may be waiting for the invocation ``other``.

    This is true if the status reason of ``link`` lists ``other``. It is also true if there is no
    way to tell, because that list is incomplete or redacted.
    """
    has_hidden = any(each.kind == "call" and not each.invocation for each in _waits_of(link))
    is_hidden = not link.target or has_hidden
    return is_hidden or other.id in awaited_by(link) or has_unnamed_waits(link)


def _count_waits(reason: Reason) -> str:
    """Returns a phrase that introduces an awaited call, such as "waiting for all of 5, including".

    If nothing else is awaited, the phrase is just "waiting for".
    """
    waiting = reason.to_waiting()
    if waiting.count <= 1 and not waiting.is_sample:
        return "waiting for"
    return f"{waits(waiting, reason.since).short}, including"


def _name(link: Link) -> str:
    return link.target or link.id


def _text(link: Link) -> str:
    return link.reason.sentence if link.reason else f"can't be read: {link.unknown}"
