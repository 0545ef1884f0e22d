"""Decides whether row-level security may be keeping an outbox's rows from being delivered.

PostgreSQL applies policies without an error, and a role can't count the rows that are hidden from
it. A policy with a condition is therefore reported until a row has passed it.
"""

from collections.abc import Collection, Iterable
from typing import Literal, NamedTuple

from perdure.node.sources.interface import SourceUnavailable

Command = Literal["select", "update", "delete"]
_CODES: dict[Command, str] = {"select": "r", "update": "w", "delete": "d"}


class Policy(NamedTuple):
    """A row-level security policy that applies to the reader's role."""

    # The command, as in ``pg_policy.polcmd``.
    code: str
    is_permissive: bool
    # The ``using`` expression.
    condition: bytes


NO_ROW_SECURITY = frozenset({Policy("*", is_permissive=True, condition=b"true")})
"""Equivalent to row-level security being disabled, or bypassed by the role."""


class RowSecurity:
    """A table's policies, and how its rows have fared since the policies last changed."""

    def __init__(self) -> None:
        # The ID of a visible row that a policy may have kept from being locked or deleted.
        self.withheld_id: int | None = None
        self._role = ""
        self._policies = NO_ROW_SECURITY
        self._has_delivered = False

    def set_policies(self, role: str, policies: Iterable[Policy]) -> None:
        """Records the current policies.

        Raises:
            SourceUnavailable: They can't let any row through.
        """
        self._role, policies = role, frozenset(policies)
        if policies != self._policies:
            self._policies, self._has_delivered, self.withheld_id = policies, False, None
        # Rows are read with ``select for update``, to which the policies of both commands apply.
        for command in ("select", "update"):
            if not any(each.is_permissive for each in self._policies_for(command)):
                raise SourceUnavailable(
                    f"row-level security doesn't let the role {role!r} {command} any rows: create "
                    "a policy that lets it select, update and delete them"
                )

    def on_result(self, command: Command, ids: Collection[int], missed: Collection[int]) -> None:
        """Records an attempt to lock or delete visible rows, which skipped those in ``missed``."""
        if command == "update" and len(missed) < len(ids):
            self._has_delivered = True
        if self.withheld_id in ids:
            self.withheld_id = None
        # A row that has just passed the same policies for ``select`` is merely locked.
        is_different = self._policies_for(command) != self._policies_for("select")
        if missed and is_different and self._is_restricted(command):
            self.withheld_id = min(missed)

    def warning(self) -> str:
        """Returns why rows may be stuck in the table, or an empty string."""
        if self.withheld_id is not None:
            return (
                f"row {self.withheld_id} is locked, or row-level security doesn't let the role "
                f"{self._role!r} update and delete it"
            )
        if not self._has_delivered and any(map(self._is_restricted, _CODES)):
            return (
                f"row-level security restricts the role {self._role!r}, and no row has been "
                "delivered since reading started or the policies changed"
            )
        return ""

    def _policies_for(self, command: Command) -> set[Policy]:
        return {each for each in self._policies if each.code in ("*", _CODES[command])}

    def _is_restricted(self, command: Command) -> bool:
        """A row has to pass one of the permissive policies, and all of the others."""
        policies = self._policies_for(command)
        return not (
            any(each.condition == b"true" for each in policies if each.is_permissive)
            and all(each.condition == b"true" for each in policies if not each.is_permissive)
        )
