"""Sets up the built-in service that handlers use to manage schedules."""

from collections.abc import Callable, Sequence
from functools import partial

from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.engine.tables.invocations import HandlerKind
from perdure.node.builtin.call import Call
from perdure.node.builtin.services import Access, BuiltinHandler, BuiltinServices
from perdure.node.partition.gateway import LocalGateway, LocalPartition
from perdure.node.registry.model import ServiceType
from perdure.node.registry.registry_store import RegistryStore

_SERVICE = "perdure.Schedules"
_HANDLERS = {
    **dict.fromkeys(("put", "remove", "pause", "resume", "trigger"), HandlerKind.EXCLUSIVE),
    "describe": HandlerKind.SHARED,
}


def add_schedule_service(
    services: BuiltinServices,
    registry: RegistryStore,
    process: tuple[Clock, Entropy],
    partitions: Callable[[], Sequence[LocalPartition]],
) -> None:
    """Adds the virtual object ``perdure.Schedules`` to the node's built-in services.

    Each call runs in the partition that stores its schedule, so it never has to reach another node.
    ``partitions`` is a callable because the partitions are opened later in startup.
    """

    async def run(handler: str, call: Call) -> bytes:
        # Imported on the first call, to keep startup fast.
        from perdure.node.ingress.content_types import check_input
        from perdure.node.schedules.changes import ScheduleChanges
        from perdure.node.schedules.schedule_service import ScheduleService

        gateway, catalogue = LocalGateway(partitions()), registry.catalogue
        changes = ScheduleChanges(gateway, lambda: catalogue, *process, check_input)
        return await ScheduleService(changes).run(handler, call)

    handlers = {
        name: BuiltinHandler(function=partial(run, name), access=Access.HANDLERS, kind=kind)
        for name, kind in _HANDLERS.items()
    }
    services.add(_SERVICE, handlers, ServiceType.VIRTUAL_OBJECT)
