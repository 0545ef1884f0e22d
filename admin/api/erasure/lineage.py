"""Works out which invocations descend from erased ones, and so have to be erased too.

Partitions report each invocation's parents as an ``ErasureLink``. These links arrive in any order,
so a child may be seen before its parent is known to be erased.
"""

from collections.abc import Iterable

from perdure.admin.api.erasure.pages import ErasedCall, ErasedObject, ErasureLink
from perdure.admin.api.erasure.searches import hash_object, partition_key_of_object
from perdure.core.ids import parse_invocation_id, partition_key_of

# At this limit, unresolved links use about 100 MB. Further links are dropped, and the search is
# repeated until it finds nothing new.
LINKS_MAX = 200_000


class Lineage:
    """The set of invocations and objects being erased, which grows as descendants are found.

    Attributes:
        erased: The set itself, as invocation IDs and object hashes (see ``hash_object``). It
            includes invocations that have already expired.
        shared: Invocations that combine several calls, and may hold data from an erased call.
        cleaned: Batches that haven't started, so the erased inputs can be removed from them.
        has_dropped_links: Whether the current search has found more than ``LINKS_MAX`` links, and
            so couldn't keep them all.
    """

    def __init__(self, objects: Iterable[ErasedObject]) -> None:
        self.erased = {hash_object(named) for named in objects}
        self.shared = set[str]()
        self.cleaned = set[str]()
        self.has_dropped_links = False
        self._partition_keys = {partition_key_of_object(named) for named in objects}
        self._waiting = dict[str, list[ErasureLink]]()
        self._waiting_count = 0
        self._calls = dict[ErasedCall, ErasureLink]()
        self._taken = set[ErasedCall]()
        self._found = list[str]()

    def begin_search(self) -> None:
        """Prepares for a new scan of all invocations, by dropping the links from the last scan."""
        self._waiting.clear()
        self._waiting_count, self.has_dropped_links = 0, False

    def add_erased(self, names: Iterable[str]) -> None:
        """Adds invocations or objects to ``erased``, along with all their known descendants.

        Each name is either an invocation ID or a result of ``hash_object``.
        """
        pending = [*names]
        while pending:
            if (name := pending.pop()) not in self.erased:
                self.erased.add(name)
                for link in self._waiting.pop(name, ()):
                    pending += self._follow(link)

    def add_link(self, link: ErasureLink) -> None:
        """Adds the invocation that ``link`` describes to the erasure, if it has an erased ancestor.

        A link may arrive before its parent is known to be erased. It is therefore kept, and checked
        again whenever an invocation or object that it refers to is added to the erasure. At most
        ``LINKS_MAX`` links are kept.
        """
        names = {*link.origins, *link.callers, *(owner for _, owner in link.owners)}
        if link.workflow is not None:
            names.add(hash_object(link.workflow))
        if self._waiting_count < LINKS_MAX:
            self._waiting_count += 1
            for name in names - self.erased:
                self._waiting.setdefault(name, []).append(link)
        else:
            self.has_dropped_links = True
        self.add_erased(self._follow(link))

    def take_found(self) -> list[str]:
        """Returns and clears the list of newly found descendants."""
        found, self._found = self._found, []
        return found

    def take_calls(self) -> tuple[list[ErasedCall], list[ErasedCall]]:
        """Dequeues the descendants that are waiting to be erased, as lists ``(before, after)``.

        Erase ``before`` first, then the invocations that match the request, and then ``after``.

        Descendants normally go first, because an interrupted erasure can find them again only
        through their ancestors. The exceptions, in ``after``, are calls that are still being
        awaited. If they were erased first, their callers would resume and handle the failure.
        """
        calls = [*reversed(self._calls.items())]
        calls.sort(key=lambda item: item[1].has_started)  # so that a freed lock starts none of them
        self._taken.update(self._calls)
        self._calls = {}
        return (
            [call for call, link in calls if not link.is_awaited],
            [call for call, link in calls if link.is_awaited],
        )

    def _follow(self, link: ErasureLink) -> list[str]:
        """Queues the link's invocation for erasure or cleanup, if it stems from anything erased.

        Returns ``[link.id]`` if the invocation is a newly found descendant, and ``[]`` otherwise.
        """
        senders = [id for id, owner in link.owners if owner in self.erased]
        origins = [id for id in link.origins if id in self.erased or id in senders]
        callers = [id for id in link.callers if id in self.erased or id in senders]
        if link.workflow and not link.is_spared and hash_object(link.workflow) in self.erased:
            self._plan(ErasedCall(link.id, workflow=link.workflow), link)
            is_erased = True
        elif link.is_shared:
            is_erased = self._follow_shared(link, origins, callers)
        else:
            # An invocation that is spared still has to forget the key of its caller.
            for parent in origins if link.owners or not link.is_spared else ():
                self._plan(ErasedCall(link.id, parent), link)
            is_erased = bool(origins) and not link.is_spared
        if not is_erased or link.id in self.erased:
            return []
        self._found.append(link.id)
        return [link.id]

    def _follow_shared(self, link: ErasureLink, origins: list[str], callers: list[str]) -> bool:
        for parent in dict.fromkeys((*origins, *callers)):
            self._plan(ErasedCall(link.id, parent, is_shared=True), link)
        if link.has_input:
            self._plan(ErasedCall(link.id, is_shared=True), link)
        if link.is_open_batch and (callers or link.has_input) and not link.is_spared:
            self.cleaned.add(link.id)
        # Inputs can be removed from an unstarted batch, but it retains its first call's headers.
        if origins or link.is_first_input or (not link.is_open_batch and self._may_hold(link)):
            self.shared.add(link.id)
        if link.is_spared or link.is_open_batch:  # the labels of a batch's inputs may differ
            return False
        return bool(callers) and len(callers) == len(link.callers)

    def _may_hold(self, link: ErasureLink) -> bool:
        """Returns whether an invocation with several callers may hold data from an erased caller.

        This errs on the side of True. Once a caller has expired, there is no record of which object
        it ran on. Any caller that has the partition key of an erased object is therefore assumed to
        have run on that object.
        """
        return any(
            id in self.erased or partition_key_of(parse_invocation_id(id)) in self._partition_keys
            for id in link.callers
            if id != link.id
        )

    def _plan(self, call: ErasedCall, link: ErasureLink) -> None:
        if call not in self._taken:
            self._calls[call] = link
