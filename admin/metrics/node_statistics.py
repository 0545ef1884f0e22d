"""Statistics of all parts of a node, read at one moment. Pure."""

from collections.abc import Mapping

import msgspec

from perdure.admin.api.application import AdminStatistics
from perdure.admin.maintenance.cluster_status import ClusterStatistics
from perdure.admin.maintenance.problem_types import Problem
from perdure.admin.metrics.listener_statistics import ListenerStatistics
from perdure.admin.metrics.process_stats import ProcessStatistics
from perdure.admin.sql.query_service import QueryStatistics
from perdure.node.access.authenticator import PortStatistics
from perdure.node.ingress.request_stats import IngressStatistics
from perdure.node.partition.pool_statistics import PoolStatistics
from perdure.node.runtime.base import RuntimeStatistics
from perdure.node.snapshots.scheduler import SnapshotStatistics
from perdure.node.webhooks.statistics import WebhookStatistics
from perdure.web.connection_pool import ClientStatistics


class NodeStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """The data that health and metrics are computed from. ``age_ms`` is the age of the process.

    ``rejected_calls``: calls that found a full queue, by the pattern of its rule.
    ``coalesced_calls`` and ``coalesced_runs``: by ``Service/handler``. ``service_processes`` and
    ``service_waiting``: by service. ``worker_problems``: the number of workers with each kind of
    problem.
    """

    cluster_name: str
    node_name: str
    node_id: int
    generation: int
    age_ms: int
    runtime: RuntimeStatistics
    ingress: IngressStatistics
    admin: AdminStatistics
    client: ClientStatistics
    listeners: tuple[ListenerStatistics, ...]
    ports: tuple[PortStatistics, ...]
    deployment_count: int
    service_count: int
    process: ProcessStatistics
    query: QueryStatistics
    webhooks: WebhookStatistics
    snapshots: SnapshotStatistics | None = None
    cluster: ClusterStatistics | None = None
    problems: tuple[Problem, ...] = ()
    pools: tuple[PoolStatistics, ...] = ()
    rejected_calls: Mapping[str, int] = {}
    coalesced_calls: Mapping[str, int] = {}
    coalesced_runs: Mapping[str, int] = {}
    service_processes: Mapping[str, int] = {}
    service_waiting: Mapping[str, int] = {}
    worker_problems: Mapping[str, int] = {}
    host_waiting: Mapping[str, int] = {}  # by missing host, longest queue first
