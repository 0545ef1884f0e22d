"""Sets up a node's webhooks and its copy of the cluster-wide rules, such as limits and hooks."""

from collections.abc import Callable, Sequence
from functools import partial

from perdure.cluster.control.register_cache import retry_until_available
from perdure.cluster.metadata.register_store import MetadataStore
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.ids import partition_of
from perdure.core.task_supervisor import Supervisor
from perdure.engine.tables.pools import home_key
from perdure.node.builtin.limit_service import add_limit_service
from perdure.node.builtin.services import BuiltinServices
from perdure.node.config.coalescing import rules_in_effect
from perdure.node.config.model import Config
from perdure.node.ingress.webhooks import WebhookReceiver
from perdure.node.partition.gateway import LocalPartition
from perdure.node.registry.current_pools import CurrentPools
from perdure.node.registry.explicit_pool import HANDLER, SERVICE, TakenPool
from perdure.node.registry.pool_members import pools_in_effect
from perdure.node.registry.registry_store import RegistryStore
from perdure.node.ruleset.store import RuleStore
from perdure.node.runtime.limit_defaults import LimitDefaults
from perdure.node.runtime.service_registration import HookRepair
from perdure.node.webhooks.delivery import WebhookDelivery, open_client
from perdure.node.webhooks.endpoints import NodeWebhooks
from perdure.server.setup.schedules import add_schedule_service


async def open_rules(
    config: Config,
    metadata: MetadataStore,
    process: tuple[Clock, Entropy, Supervisor],
    registry: RegistryStore,
    services: BuiltinServices,
    partitions: Callable[[], Sequence[LocalPartition]],
) -> tuple[RuleStore, NodeWebhooks]:
    """Loads the cluster rules, and notifies local partition leaders whenever they change.

    Also registers the built-in services that deliver hook events, wait for pool slots and modify
    schedules.
    """
    clock, entropy, supervisor = process
    rule_store = RuleStore(metadata, supervisor.start)

    def offer() -> None:
        for local in partitions():
            local.leader.rule_adoption.update()

    rule_store.on_change(offer)

    is_drained = partial(_is_drained, partitions)
    limits = LimitDefaults(registry, rule_store, clock, supervisor.start, is_drained)
    _keep_settings(registry, rule_store, limits, clock, partitions)
    await retry_until_available(partial(rule_store.open, entropy), "the rules", clock, entropy)
    limits.start()
    HookRepair(registry, rule_store, clock, entropy, supervisor.start).start()
    if config.is_clustered:
        supervisor.start("book", rule_store.follow())
    client = open_client(config, clock, entropy)

    def takes_lists(service: str, handler: str) -> bool:
        rule = registry.catalogue.coalescing_rule(service, handler)
        return rule is not None and rule.settings.takes_lists

    delivery = WebhookDelivery(lambda: rule_store.ruleset, client, clock, takes_lists)
    delivery.add_to(services)
    add_limit_service(services)
    add_schedule_service(services, registry, (clock, entropy), partitions)
    receiver = WebhookReceiver(
        lambda: rule_store.ruleset, lambda: registry.catalogue, clock, entropy
    )
    return rule_store, NodeWebhooks(delivery, receiver)


def _keep_settings(
    registry: RegistryStore,
    rule_store: RuleStore,
    limits: LimitDefaults,
    clock: Clock,
    partitions: Callable[[], Sequence[LocalPartition]],
) -> None:
    """Updates the catalogue's batching rules and pools whenever the registry or rules change."""
    former: CurrentPools | None = None

    def use_settings() -> None:
        nonlocal former
        catalogue, ruleset = registry.catalogue, rule_store.ruleset
        catalogue.coalescing_rules = rules_in_effect(registry.registry, ruleset)
        pools = pools_in_effect(registry.registry, ruleset)
        catalogue.shared_pools = {**pools, f"{SERVICE}/{HANDLER}": TakenPool()}
        batched = {name for name, rule in catalogue.coalescing_rules.items() if rule.is_batch}
        current = CurrentPools(registry.registry, pools, batched, limits.are_in_force)
        current.succeed(former, clock.now_ms())
        catalogue.current_pools = former = current
        for local in partitions():
            local.leader.pool_change_scan.update()

    rule_store.on_change(use_settings)
    registry.on_change(use_settings)


def _is_drained(partitions: Callable[[], Sequence[LocalPartition]], pool: str) -> bool:
    """Returns whether this node manages a top-level shared pool, and nothing is waiting in it."""
    for local in partitions():
        processor = local.processor
        if processor.partition == partition_of(home_key(pool), processor.partition_count):
            row = processor.store.pools.get(pool.encode()) if local.leader.is_leading else None
            return local.leader.is_leading and (row is None or not row.waiting)
    return False
