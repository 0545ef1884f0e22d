"""Keeps the cluster rules in sync with the concurrency and rate limits declared by handlers."""

import asyncio
from collections.abc import Callable

from perdure.core.clock import Clock
from perdure.core.errors import MetadataConflict, MetadataUnavailable, Unprocessable
from perdure.core.limits import REGISTER_RETRY_MS
from perdure.core.structured_logging import logger
from perdure.engine.tables.ruleset import Rule
from perdure.node.config.declared_limits import declared_rules, with_defaults
from perdure.node.registry.pool_members import pools_in_effect
from perdure.node.registry.registry_store import RegistryStore
from perdure.node.ruleset.ranks import first_name
from perdure.node.ruleset.register import Ruleset
from perdure.node.ruleset.store import RuleStore, StartTask

log = logger("pools")

# This node may load a new limit before the one that manages the pool, but rarely by more than this.
SPREAD_MS = 500


class LimitDefaults:
    """Copies the limits that handlers declare into the cluster rules.

    The limits are copied after each registration. They are copied again if the rules turn out to be
    outdated, for example because a registration was interrupted.

    A pool's limits must exist on every node for as long as any node sends calls to it. New limits
    are therefore added before other nodes learn of a registration, and old ones removed afterwards.

    A pool that every handler has left keeps its limits until its queue is empty. Otherwise, it
    would admit its whole backlog, and all of those calls would have to move at once. ``is_drained``
    is true only on the node that manages the given pool, so that node removes the limits.
    """

    def __init__(
        self,
        registry: RegistryStore,
        rules: RuleStore,
        clock: Clock,
        start_task: StartTask,
        is_drained: Callable[[str], bool] = lambda _: True,
    ) -> None:
        self._registry = registry
        self._rules = rules
        self._clock = clock
        self._start_task = start_task
        self._is_drained = is_drained
        self._declared: dict[str, Rule] = {}
        self._is_started = False
        self._additions = 0  # in progress
        self._lacks_limits = False
        self._patterns = set[str]()
        self._spread_at = 0.0  # by the monotonic clock
        self._is_repairing = False

    def start(self) -> None:
        """Starts keeping the cluster rules in sync with the limits declared in the registry.

        Call this after loading the rules and the registry.
        """
        self._rules.add_defaults = self._add_to
        self._registry.after_change = self._add
        self._registry.after_announcement = self._write
        self._registry.on_change(self._read_declarations)
        self._rules.on_change(self._repair_if_outdated)
        self._rules.on_change(self._note_new_limits)
        self._patterns = set(self._rules.ruleset.rules)
        self._is_started = True
        self._read_declarations()

    def are_in_force(self, adopted_version: int) -> bool:
        """Returns whether every declared limit applies, given a partition's rules version."""
        is_written = self._is_started and not self._lacks_limits and not self._additions
        is_adopted = adopted_version >= self._rules.ruleset.version
        return is_written and is_adopted and self._clock.monotonic() >= self._spread_at

    def _note_new_limits(self) -> None:
        known, self._patterns = self._patterns, set(self._rules.ruleset.rules)
        if self._patterns - known:
            self._spread_at = self._clock.monotonic() + SPREAD_MS / 1000

    def _read_declarations(self) -> None:
        known, self._declared = self._declared, declared_rules(self._registry.registry)
        for pattern, rule in self._declared.items():
            if rule.description and rule != known.get(pattern):
                log.warning("pools.declarations.differ", pool=pattern, services=rule.declared_by)
        self._repair_if_outdated()

    def _add_to(self, ruleset: Ruleset, *, removes: bool = True) -> Ruleset:
        kept = self._find_draining(ruleset) if removes and not self._additions else ruleset.rules
        try:
            return with_defaults(ruleset, self._declared, self._clock.now_ms(), kept)
        except Unprocessable as error:  # operators must still be able to remove rules
            log.error("pools.declarations.refused", reason=error)
            return ruleset

    def _find_draining(self, ruleset: Ruleset) -> list[str]:
        """Returns the patterns of former limits whose pools may still have calls to hand over."""
        rules = ruleset.rules
        gone = [each for each in rules if rules[each].declared_by and each not in self._declared]
        if not gone:
            return []
        used = {
            pool.name
            for pools in pools_in_effect(self._registry.registry, ruleset).values()
            for each in (pools, *pools.by_key.values())
            for pool in each.pools
        }
        unused = (each for each in gone if first_name(each) not in used)
        return [each for each in unused if not self._is_drained(first_name(each))]

    def _needs_repair(self) -> bool:
        return bool(self._find_draining(self._rules.ruleset)) or self._is_outdated()

    def _is_outdated(self, *, removes: bool = True) -> bool:
        return self._add_to(self._rules.ruleset, removes=removes) != self._rules.ruleset

    def _repair_if_outdated(self) -> None:
        needs_repair = self._needs_repair()
        self._lacks_limits = needs_repair and self._is_outdated(removes=False)
        if needs_repair and not self._is_repairing:
            self._is_repairing = True
            self._start_task("pools.declarations", self._repair())

    async def _add(self) -> None:
        self._additions += 1
        try:
            await self._write()
        finally:
            self._additions -= 1

    async def _write(self) -> None:
        if self._is_outdated():
            # The edit itself is a no-op: the store adds the defaults on every change.
            await self._rules.change(lambda ruleset: ruleset)

    async def _repair(self) -> None:
        try:
            while self._needs_repair():
                # Give the node that handled the registration a chance to write the limits first.
                await asyncio.sleep(REGISTER_RETRY_MS / 1000)
                if not self._is_outdated():
                    continue
                try:
                    await self._registry.load()  # a stale copy would undo a newer declaration
                    await self._add()
                    await self._write()
                except (MetadataConflict, MetadataUnavailable) as failure:
                    log.warning("pools.declarations.delayed", reason=failure)
        finally:
            self._is_repairing = False
