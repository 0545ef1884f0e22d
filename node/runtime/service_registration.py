"""Checks before services are registered, however they are reached."""

from collections.abc import Iterable

from perdure.node.config import coalescing, declared_limits
from perdure.node.registry import call_options, pool_members, retry_metadata, unique
from perdure.node.registry.catalogue import Catalogue
from perdure.node.registry.manifest import Discovered
from perdure.node.registry.model import Service, declaring
from perdure.node.ruleset.store import RuleStore
from perdure.node.schedules.declared import check_declarations
from perdure.node.webhooks.hooks import forward_events


def check_discovered(discovered: Discovered) -> None:
    """Checks what services declare beside their handlers.

    Raises:
        PerdureError: a schedule, a gathering or a shared pool can't be as declared.
    """
    check_declarations(discovered)
    coalescing.check_declared(discovered.services)
    pool_members.check_declared(discovered.services)
    call_options.check_declared(discovered.services)
    declared_limits.check_declared(discovered.services)
    retry_metadata.check_declared(discovered.services)
    unique.check_declared(discovered.services)


async def prepare_hooks(
    rule_store: RuleStore, catalogue: Catalogue, services: Iterable[Service]
) -> None:
    """Lets hooks call handlers with gathered calls, shared pools or unique keys from now on."""
    handlers = declaring(services, coalescing.METADATA, pool_members.METADATA, unique.METADATA)
    if forward_events(rule_store.ruleset, handlers, catalogue) != rule_store.ruleset:
        await rule_store.change(lambda ruleset: forward_events(ruleset, handlers, catalogue))
