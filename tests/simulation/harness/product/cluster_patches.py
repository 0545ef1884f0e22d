"""Redirects the clocks, random numbers, threads and sockets that the product doesn't inject."""

import os
import random
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import cast
from unittest.mock import patch
from uuid import UUID

from tests.simulation.harness.environment import ports
from tests.simulation.harness.environment.handler_threads import simulated_handler_threads
from tests.simulation.harness.environment.loop import OWNER
from tests.simulation.harness.environment.ports import SimEntropy
from tests.simulation.harness.environment.replay_slices import random_replay_slices
from tests.simulation.harness.product.cluster_nodes import options_of_release
from tests.simulation.harness.product.cluster_workers import WorkerProcess, send_alone
from tests.simulation.harness.product.manifests import cached_schemas

from perdure.cluster.protocol import controller
from perdure.core.clock import Clock
from perdure.core.entropy import SystemEntropy
from perdure.node.invoker.capacity.worker_credit import WorkerCredit
from perdure.node.invoker.session.invocation_session import InvocationSession
from perdure.node.workers import workers
from perdure.sdk.client import async_client, transport
from perdure.sdk.runtime.stream_address import local_servers
from perdure.sdk.serving import connecting, endpoint, server_route
from perdure.sdk.steps import current_step, step_attempt
from perdure.sdk.steps import running as running_steps
from perdure.server import startup
from perdure.web import connection_pool, upgrade
from perdure.web.client_connection import ClientConnection
from perdure.web.server_connection import ServerConnection

# The product iterates over sets of these objects, whose order would depend on their addresses.
_SET_MEMBERS = (
    ClientConnection,
    ServerConnection,
    InvocationSession,
    WorkerCredit,
    endpoint._Attempt,
)


@contextmanager
def simulated_environment(dice: random.Random, clock: Clock) -> Iterator[None]:
    """Patches the product while the block runs, and then restores its global state."""
    seeded = SimEntropy(dice)
    numbered: dict[int, tuple[int, object]] = {}  # Retaining an object keeps its address unique.

    def hash_by_first_use(member: object) -> int:
        return numbered.setdefault(id(member), (len(numbered), member))[0]

    def draw_uuid() -> UUID:
        return UUID(int=dice.getrandbits(128))

    replacements = (
        *((kind, "__hash__", hash_by_first_use) for kind in _SET_MEMBERS),
        (SystemEntropy, "bits", seeded.bits),
        (SystemEntropy, "jitter", seeded.jitter),
        (ports, "EPOCH_MS", ports.EPOCH_MS),  # The backend moves it to skip time.
        (connecting, "random", dice),
        (workers, "uuid4", draw_uuid),
        (current_step, "uuid4", draw_uuid),
        (async_client, "SystemClock", lambda: clock),
        (transport, "SystemClock", lambda: clock),
        (connection_pool, "SystemClock", lambda: clock),
        (step_attempt, "_threads", lambda: cast(WorkerProcess, OWNER.get()).threads),
        (running_steps, "unfinished", set()),
        (running_steps, "executing", set()),
        (server_route, "send_alone", send_alone),
        (upgrade, "send_alone", send_alone),
        # Leaders are rebalanced right after a fault, rather than in the middle of a quiet period.
        (controller, "BALANCE_SETTLE_MS", 0),
        (controller, "BALANCE_PAUSE_MS", 0),
        (controller, "LEADER_MOVE_PAUSE_MS", 0),
        (startup, "runtime_options", options_of_release),
    )
    with ExitStack() as stack:
        for owner, name, replacement in replacements:
            stack.enter_context(patch.object(owner, name, replacement))
        stack.enter_context(patch.dict(local_servers))
        stack.enter_context(patch.dict(os.environ))  # The backend sets the workers' API key.
        stack.enter_context(cached_schemas())
        stack.enter_context(simulated_handler_threads(dice))
        stack.enter_context(random_replay_slices(dice))
        yield
