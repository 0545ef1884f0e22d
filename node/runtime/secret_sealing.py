"""Keeps the secrets in the cluster rules encrypted, once every node can decrypt them."""

import asyncio
from collections.abc import Callable

from perdure.core.errors import MetadataConflict, MetadataUnavailable, NotImplementedHere
from perdure.core.limits import REGISTER_RETRY_MS
from perdure.core.structured_logging import logger
from perdure.engine.commands.apply_version import SEALED_SECRETS
from perdure.node.ruleset.register import Ruleset
from perdure.node.ruleset.store import RuleStore, StartTask
from perdure.node.sources.sealed_secrets import has_plain_secrets, seal_secrets

log = logger("sources")


class SecretSealing:
    """Encrypts new secrets before they are stored, and those that earlier releases have stored.

    The latter can also arrive at any time with the rules of a restored partition.
    """

    def __init__(
        self, rules: RuleStore, check_version: Callable[[int, str], None], start_task: StartTask
    ) -> None:
        self._rules = rules
        self._check_version = check_version
        self._start_task = start_task
        self._is_repairing = False

    def start(self, *, is_read_only: bool) -> None:
        """Call this before the node accepts changes to connections and subscriptions."""
        self._rules.seal_secrets = self._seal
        if not is_read_only:
            self._rules.on_change(self._repair_if_needed)
            self._repair_if_needed()

    def _may_seal(self) -> bool:
        try:
            self._check_version(SEALED_SECRETS, "encrypted passwords")
        except NotImplementedHere:  # 0.13.0 would send the ciphertext as the password
            return False
        return True

    def _seal(self, ruleset: Ruleset) -> Ruleset:
        return seal_secrets(ruleset) if has_plain_secrets(ruleset) and self._may_seal() else ruleset

    def _repair_if_needed(self) -> None:
        if not self._is_repairing and has_plain_secrets(self._rules.ruleset):
            self._is_repairing = True
            self._start_task("sources.secrets", self._repair())

    async def _repair(self) -> None:
        try:
            while has_plain_secrets(self._rules.ruleset):
                try:
                    if self._may_seal():
                        await self._rules.change(lambda ruleset: ruleset)  # every change seals
                except (MetadataConflict, MetadataUnavailable) as failure:
                    log.warning("book.stale", reason=failure)
                await asyncio.sleep(REGISTER_RETRY_MS / 1000)
        finally:
            self._is_repairing = False
