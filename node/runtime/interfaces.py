"""Ports and options of a node's runtime."""

import time
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from perdure.core.limits import MESSAGE_BYTES_MAX
from perdure.engine.commands.apply_version import APPLY_VERSION
from perdure.node.invoker.interfaces import DeploymentCaller, Workers
from perdure.node.partition.leader_ports import Observe
from perdure.node.partition.rule_adoption import RuleSource
from perdure.node.registry.catalogue import Catalogue, Route
from perdure.node.runtime.recovery import StoragePorts
from perdure.node.tracing.tracer_type import Tracer

if TYPE_CHECKING:
    from perdure.node.sources.interface import OpenSource


def _none_unsent(_: Route) -> int:
    return 0


class RuntimePorts(StoragePorts, frozen=True, kw_only=True):
    """Everything outside the runtime that it uses. A simulation replaces all of it.

    ``streams_url`` returns the URL at which services reach the ingress, or nothing.
    ``unsent_bytes`` returns the size of request data that waits to be sent to a service.
    ``rule_source``: the rules that partitions adopt. ``open_source`` connects subscriptions; None:
    as usual. ``loop_cpu_s`` returns the CPU time that the event loop's thread has used.
    """

    caller: DeploymentCaller
    unsent_bytes: Callable[[Route], int] = _none_unsent
    catalogue: Callable[[], Catalogue]
    workers: Workers | None = None
    tracer: Tracer | None = None
    observe: Observe | None = None
    rule_source: RuleSource | None = None
    streams_url: Callable[[], str] = str
    open_source: "OpenSource | None" = None
    loop_cpu_s: Callable[[], float] = time.thread_time


class RuntimeOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options of all partitions of a node.

    ``slots``: maximum of concurrent attempts per partition. ``software``: version for
    announcements. ``apply_version``: the latest one that this node knows. ``comparison_ms``: how
    often the tables of replicas are compared, None for never. ``is_read_only``: leaders accept
    no commands and do no work. ``holds_upgrade``: a single node holds an earlier release's data.
    """

    slots: int
    software: str
    additional_headers: tuple[tuple[bytes, bytes], ...] = ()
    message_bytes_max: int = MESSAGE_BYTES_MAX
    apply_version: int = APPLY_VERSION
    comparison_ms: int | None = 24 * 3600 * 1000
    journal_entries_max: int | None = None
    is_read_only: bool = False
    holds_upgrade: bool = False
