"""The status of the servers behind a metadata store."""

import msgspec


class MemberStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status of one Raft member or etcd endpoint."""

    name: str
    # Why the status couldn't be retrieved, if it couldn't.
    failure: str | None = None
    is_leader: bool = False
    has_leader: bool = False
    # The Raft term, which increases with each election.
    term: int = 0
    # The names of running members to which this one has no direct connection.
    broken_links: tuple[str, ...] = ()
    # Additional human-readable information.
    detail: str = ""
    # Why the server is rejecting writes, if it is.
    alarm: str | None = None
