"""Combines the members' views of the quorum, to tell a broken link from a member that is down."""

from collections.abc import Sequence

from perdure.cluster.metadata.member_status import MemberStatus
from perdure.cluster.metadata.raft.member_api import StatusResponse

StatusReport = tuple[str, StatusResponse | str]
"""A member's name, and either its response or the reason why there is none."""


def combine_reports(reports: Sequence[StatusReport]) -> list[MemberStatus]:
    """Returns the status of each member. A broken link is listed at both of its ends."""
    running = {name: response for name, response in reports if not isinstance(response, str)}
    return [
        MemberStatus(name=name, failure=response)
        if isinstance(response, str)
        else _status(name, response, running)
        for name, response in reports
    ]


def _status(name: str, own: StatusResponse, running: dict[str, StatusResponse]) -> MemberStatus:
    broken = sorted(peer for peer, other in running.items() if _is_link_broken(own, other))
    ago = own.committed_ago_ms
    details = [
        f"{own.register_count} registers",
        f"entry {own.applied_index}",
        f"connected to {len(own.connected)}",
        f"last commit {ago} ms ago" if ago is not None else "no commit yet",
        *(f"broken link to {peer}" for peer in broken),
    ]
    return MemberStatus(
        name=name,
        is_leader=own.leader == own.node,
        has_leader=own.leader is not None,
        term=own.term,
        broken_links=tuple(broken),
        detail=", ".join(details),
    )


def _is_link_broken(one: StatusResponse, other: StatusResponse) -> bool:
    if other.node in one.relayed or one.node in other.relayed:
        return True
    # If only one end has been waiting, the other has just started.
    return other.node in one.unreachable and one.node in other.unreachable
