"""The ``quorum`` register, which lists the members of the metadata quorum.

A quorum's membership never changes. Instead, a *move* replaces the whole quorum: the new members
are written to the register, the old quorum is stopped at that version, and the new quorum starts
from the old one's final state. Only one move can be in progress, and it can't be undone once the
old quorum has stopped.

If a majority is permanently lost, a new quorum is restored from a copy of the registers. The old
quorum can't be stopped in that case, so a node asks the other nodes which quorum they use before it
starts its member.
"""

from collections.abc import Collection, Iterable, Mapping

import msgspec

from perdure.core.errors import MembershipRefused, MetadataForked
from perdure.core.limits import METADATA_MEMBERS_MAX

QUORUM_KEY = "quorum"
FIRST = 1
_RESTORED_NUMBER_STEP = 1_000


class Quorum(msgspec.Struct, frozen=True):
    """A metadata quorum. Its members are numbered from 1, in the order of ``members``."""

    number: int
    cluster: str
    # Node addresses, by node name.
    members: dict[str, str]
    # Each member's random storage id, by member number.
    storages: dict[int, str]
    # The only disk on which each member's storage may be created. Recreating it on a replacement
    # disk would let the member vote twice.
    disks: dict[int, str]
    # When the registers were last restored from a copy, or 0.
    restored_at_ms: int = 0
    # The names of nodes that a restore removed, which may still be running an older quorum. A later
    # restore drops the names that have rejoined.
    fenced: tuple[str, ...] = ()

    def member_number(self, name: str) -> int | None:
        """Returns the named node's 1-based member number, or None if it isn't a member."""
        names = list(self.members)
        return names.index(name) + 1 if name in names else None

    @property
    def majority(self) -> int:
        return len(self.members) // 2 + 1


class Quorums(msgspec.Struct, frozen=True):
    """The value of the ``quorum`` register: the current quorum and, during a move, the next.

    ``current`` is None while the cluster still uses its initial quorum, which isn't recorded.
    """

    current: Quorum | None = None
    following: Quorum | None = None

    @property
    def number(self) -> int:
        """The current quorum's sequence number."""
        return self.current.number if self.current is not None else FIRST

    @property
    def restored_at_ms(self) -> int:
        """When the registers were last restored from a copy, or 0 if they never were."""
        return self.current.restored_at_ms if self.current is not None else 0

    @property
    def is_restored(self) -> bool:
        """True if the current quorum was created by a restore, not by a change of voters."""
        return self.number % _RESTORED_NUMBER_STEP == 0

    @property
    def fenced(self) -> tuple[str, ...]:
        return self.current.fenced if self.current is not None else ()


def decode_quorums(value: bytes) -> Quorums:
    return msgspec.msgpack.decode(value, type=Quorums)


def begin_move(known: Quorums | None, target: Quorum) -> Quorums | None:
    """Returns the new ``quorum`` register value that records ``target`` as the next quorum.

    ``known`` is the register's current value. Returns None if the move to ``target`` is already in
    progress, so the request can be retried safely.

    Raises:
        MembershipRefused: Another move is in progress, or the number of members is not allowed.
    """
    known = known if known is not None else Quorums()
    count = len(target.members)
    if count % 2 == 0 or count > METADATA_MEMBERS_MAX:
        raise MembershipRefused(
            f"metadata needs 1, 3 or 5 members, not {count}: an even number adds no fault "
            "tolerance, and more than 5 would slow down writes"
        )
    if known.following is not None:
        if (known.following.members, known.following.disks) == (target.members, target.disks):
            return None
        names = ", ".join(known.following.members)
        raise MembershipRefused(
            f"the metadata is moving to {names}: wait until this move is complete"
        )
    following = msgspec.structs.replace(
        target, number=known.number + 1, restored_at_ms=known.restored_at_ms, fenced=known.fenced
    )
    return Quorums(known.current, following)


def finish_move(known: Quorums | None, number: int) -> Quorums | None:
    """Returns the new ``quorum`` register value that makes the next quorum the current one.

    Returns None unless ``known``, the current value, shows a move to quorum ``number`` in progress.
    """
    if known is None or known.following is None or known.following.number != number:
        return None
    return Quorums(known.following, None)


# --- Restoring a copy -----------------------------------------------------------------------------


def make_restored_quorum(
    target: Quorum, seen: Iterable[Quorums], now_ms: int, nodes: Collection[str] = ()
) -> Quorum:
    """Returns a copy of ``target`` to use as the new quorum after a restore.

    Its number is higher than any in ``seen``, with a gap in case later quorums existed. Previously
    fenced nodes stay fenced unless they are in ``nodes``, which lists the cluster's members
    according to the restored registers.
    """
    numbers, restored, fenced = [FIRST], [0], set(target.fenced)
    for known in seen:
        numbers += [known.number, known.following.number if known.following is not None else FIRST]
        restored.append(known.restored_at_ms)
        fenced.update(known.fenced)
    return msgspec.structs.replace(
        target,
        number=(max(numbers) // _RESTORED_NUMBER_STEP + 1) * _RESTORED_NUMBER_STEP,
        restored_at_ms=max(now_ms, max(restored) + 1),
        fenced=tuple(sorted(fenced.difference(nodes))),
    )


def find_restored_quorum(mine: Quorums, others: Mapping[str, Quorums]) -> Quorum | None:
    """Checks whether the metadata was restored without this node's knowledge.

    Returns the quorum to switch to if so, and None otherwise. ``mine`` is this node's copy of the
    ``quorum`` register, and ``others`` holds the other running nodes' copies, by node name.

    Raises:
        MetadataForked: Nodes that aren't fenced still use registers from before the restore.
    """
    latest = max([mine.restored_at_ms, *(known.restored_at_ms for known in others.values())])
    recent = [known for known in (mine, *others.values()) if known.restored_at_ms == latest]
    fenced = {name for known in recent for name in known.fenced}
    outdated = [
        name
        for name, known in others.items()
        if known.restored_at_ms < latest and name not in fenced
    ]
    if outdated:
        raise MetadataForked(
            f"the metadata on {', '.join(outdated)} is from before the last restore: stop all "
            "nodes, start the node on which you ran `perdure metadata restore`, and then start the "
            "others"
        )
    if mine.restored_at_ms == latest:
        return None
    return max((known.current for known in recent if known.current), key=_number)


def _number(quorum: Quorum) -> int:
    return quorum.number
