"""Takes a worker off duty after a reload, and puts it back on duty for a rollback.

A worker on standby is disconnected. Otherwise, it would keep its invocations from getting a fix,
and would take the new version's overflow.
"""

import asyncio
import math

from perdure.core.processes.supervisor_link import SupervisorLink
from perdure.sdk.serving.connecting import Connector
from perdure.sdk.serving.endpoint import Endpoint
from perdure.sdk.serving.isolation import IsolatedWorkers


class Standby:
    """Connects a worker to its server, except while its supervisor has it stand by."""

    def __init__(self, connector: Connector, endpoint: Endpoint, children: IsolatedWorkers) -> None:
        self._connector = connector
        self._endpoint = endpoint
        self._children = children
        self._connecting: asyncio.Task[None]

    def connect(self) -> None:
        self._connecting = asyncio.create_task(self._connector.run())

    def disconnect(self) -> None:
        self._connecting.cancel()

    async def obey(self, link: SupervisorLink, stopped: asyncio.Event) -> None:
        """Follows the supervisor's orders to stand by and to return, until cancelled.

        A worker returns at once, even if it hasn't finished its steps yet.
        """
        while True:
            await link.standing_by.wait()
            async with asyncio.TaskGroup() as tasks:
                draining = [
                    tasks.create_task(self._endpoint.aclose(math.inf, is_replaced=True)),
                    tasks.create_task(self._children.aclose(stopped)),
                ]
                await link.returning.wait()
                for task in draining:
                    task.cancel()
            self.disconnect()
            await asyncio.wait([self._connecting])
            await self._endpoint.reopen()
            self._children.reopen()
            self._connector.reset()
            self.connect()
