"""A node's effective access settings, merged from the ``access`` register and the access file.

The register is reloaded on change notifications, and also periodically, because notifications can
be lost. If a reload fails, the last valid settings stay in effect.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from perdure.access import sessions
from perdure.access.authenticator import AccessTable, compile_access
from perdure.access.file_digests import FileDigests
from perdure.access.register import KEY, LEGACY_ACCESS, Access, AuthMode, Port, overlay
from perdure.access.sessions import Sessions
from perdure.cluster.metadata.register_edits import edit_register
from perdure.cluster.metadata.register_store import MetadataStore
from perdure.cluster.metadata.watched_register import WatchedRegister
from perdure.core.entropy import Entropy
from perdure.core.errors import Conflict, PerdureError
from perdure.core.structured_logging import logger

if TYPE_CHECKING:  # few nodes have an access file
    from perdure.access.access_file import AccessFile

log = logger("access")

_AUTH_PORTS = (Port.INGRESS, Port.ADMIN)


async def create_access(metadata: MetadataStore) -> None:
    """Stores the default access settings, unless the cluster already has settings.

    Call this before provisioning a new cluster. Otherwise the missing ``access`` register would
    make the cluster look like one from an earlier release, and its ports would require no
    authentication.
    """
    initial = Access(refuses_cross_site=True, closes_ingress=True)
    await edit_register(metadata, KEY, Access, lambda known: initial if known is None else None)


class AccessStore(WatchedRegister[Access]):
    """This node's view of the authentication modes, API keys and identity rules.

    The settings come from the ``access`` register and the optional access file, ``file``. Nodes use
    ``digests`` to detect differences between their access files.
    """

    def __init__(
        self,
        metadata: MetadataStore,
        file: "AccessFile | None" = None,
        digests: FileDigests | None = None,
    ) -> None:
        super().__init__(metadata, KEY)
        self._file = file
        self._digests = digests
        # The last reload error that was logged. A broken file would otherwise log it at each poll.
        self._reported_failure = ""
        self.sessions = Sessions()
        self._register = LEGACY_ACCESS
        self._from_file = Access()
        # The ports that stay closed if the file is empty. At startup, it may have closed either.
        self._closed_by_file: tuple[Port, ...] = _AUTH_PORTS
        self.file_problem = ""
        """The reason why the access file is not in effect, or an empty string."""
        self.on_file_change: Callable[[Access], None] = lambda _: None
        self.table = AccessTable()
        self._compile()

    @property
    def register(self) -> Access:
        """The settings stored in the register, before the access file is merged in."""
        return self._register

    async def load(self) -> None:
        """Refreshes the access settings and the keys that sign session cookies.

        This also shares a digest of the access file with the other nodes.

        Raises:
            MetadataUnavailable: The metadata store can't be read now.
            UnreadableConfiguration, InvalidConfiguration: The access file has an error.
        """
        await super().load()
        signing = await self._metadata.get(sessions.KEY)
        if signing is not None:
            self.sessions = msgspec.msgpack.decode(signing.value, type=Sessions)
        changed = self._read_file()
        if changed is not None:
            self._use_file(changed)
        if self._digests is not None:
            await self._digests.exchange(self._file.content if self._file is not None else None)

    async def renew_sessions(self, entropy: Entropy, now_ms: int) -> None:
        """Rotates the cookie signing key, unless the current one is less than a day old.

        Raises:
            MetadataConflict, MetadataUnavailable: The register can't be written now.
        """

        def edit(known: Sessions | None) -> Sessions | None:
            known = known or Sessions()
            if known.has_current(now_ms):
                return None
            return sessions.renew(known, entropy.bits(sessions.SECRET_BITS), now_ms)

        edited = await edit_register(self._metadata, sessions.KEY, Sessions, edit)
        assert edited is not None  # it exists by now
        self.sessions = edited.value
        if edited.is_changed:
            await self.announce()

    async def revoke(self, edit: Callable[[Sessions], Sessions]) -> None:
        """Stores the revocations that ``edit`` adds, and asks the other live nodes to load them.

        Raises:
            MetadataConflict, MetadataUnavailable: The register can't be written now.
        """
        edited = await edit_register(
            self._metadata, sessions.KEY, Sessions, lambda known: edit(known or Sessions())
        )
        assert edited is not None  # the edit always returns a value
        self.sessions = edited.value
        await self.announce()

    async def change(self, edit: Callable[[Access], Access]) -> Access:
        """Applies ``edit`` to the stored access settings, and returns the new settings.

        This asks the other live nodes to reload the settings, and waits until each has responded or
        timed out.

        Raises:
            MetadataConflict, MetadataUnavailable: The register can't be written.
            PerdureError: ``edit`` failed. The register is unchanged.
        """
        edited = await edit_register(
            self._metadata, KEY, Access, lambda stored: edit(stored or LEGACY_ACCESS)
        )
        assert edited is not None  # an edit always returns a value
        self._update(edited.register.version, edited.value)
        await self.announce()
        return edited.value

    @property
    def file_digests(self) -> dict[str, bytes]:
        """Maps each node to a digest of its access file. Empty if this node has no such file."""
        return self._digests.known if self._digests is not None else {}

    @property
    def from_file(self) -> Access:
        """The settings loaded from the access file."""
        return self._from_file

    def is_in_file(self, name: str) -> bool:
        """Returns whether the access file defines the API key ``name``."""
        return name in self._from_file.keys

    def check_changeable(self, name: str) -> None:
        """Raises ``Conflict`` if an API key can only be changed by editing the access file."""
        if self._file is not None and self.is_in_file(name):
            raise Conflict(f"key {name} is defined in {self._file.path}: change it there")

    def _read_file(self) -> Access | None:
        """Reads the settings from the access file, if it has changed.

        Returns None if the file is unchanged or none is configured. If the file is unusable or
        empty, the problem is recorded in ``self.file_problem``.
        """
        if self._file is None:
            return None
        try:
            changed = self._file.read_if_changed()
        except PerdureError as failure:
            self.file_problem = f"{failure}. Its previous content stays in effect"
            raise
        self.file_problem = self._describe_empty_file() if self._file.is_empty else ""
        return changed

    def _use_file(self, access: Access) -> None:
        """Puts new settings from the access file into effect, and notifies listeners.

        An empty file never turns authentication off, because a file is usually emptied by accident.
        If the file is already empty at startup, it counts as requiring authentication on both the
        ingress and admin ports.
        """
        assert self._file is not None
        if self._file.is_empty:
            closed = {port.value: AuthMode.CLOSED for port in self._closed_by_file}
            access = msgspec.structs.replace(access, **closed)
            log.warning("access.file.empty", reason=self.file_problem)
        else:
            self._closed_by_file = tuple(
                p for p in _AUTH_PORTS if access.auth_mode(p) is AuthMode.CLOSED
            )
            log.info("access.file.read", keys=len(access.keys))
        before, self._from_file = self.table.access, access
        self._compile()
        self._notify_listeners()
        for port in _AUTH_PORTS:
            was_closed = before.auth_mode(port) is AuthMode.CLOSED
            if was_closed and self.table.access.auth_mode(port) is not AuthMode.CLOSED:
                log.warning("access.file.opened", port=port.value)
        self.on_file_change(access)

    def _describe_empty_file(self) -> str:
        assert self._file is not None
        problem = f"{self._file.path} is empty, so no keys or rules from it are valid"
        if not self._closed_by_file:
            return problem
        ports = " and ".join(port.value for port in self._closed_by_file)
        return (
            f"{problem}, and callers need credentials for: {ports}. Restore the file. If you "
            'emptied it on purpose, add the line `doors.ingress = "auto"`'
        )

    async def _reload(self) -> None:
        # Errors in the access file must not end the watch either.
        try:
            await self.load()
            self._reported_failure = ""
        except (PerdureError, msgspec.DecodeError) as failure:
            self._report_stale(failure)

    def _report_stale(self, failure: Exception) -> None:
        if str(failure) != self._reported_failure:
            self._reported_failure = str(failure)
            log.warning("access.stale", reason=failure)

    def _decode(self, encoded: bytes) -> Access:
        return msgspec.msgpack.decode(encoded, type=Access)

    def _apply(self, value: Access) -> None:
        self._register = value
        self._compile()

    def _compile(self) -> None:
        self.table = compile_access(overlay(self._register, self._from_file))
