"""Creating schedules from handlers: ``perdure dev examples/python/schedule.py``.

curl localhost:8080/DailyReport/ada@example.com/start --json '"07:30:00"'
perdure schedules list
curl -X POST localhost:8080/DailyReport/ada@example.com/stop
"""

from datetime import datetime, time
from typing import TypedDict
from urllib.parse import quote

from perdure import Object, Retry, handler, step

ZONE = "Europe/Berlin"


class Plan(TypedDict):
    next_at: datetime


class Schedules(Object, name="perdure.Schedules", elsewhere=True):
    """A service that is built into the server. The key is the name of a schedule."""

    @handler
    async def put(self, schedule: dict[str, str]) -> Plan: ...

    @handler
    async def remove(self) -> None: ...


@step(retry=Retry(tries=10))
async def send_report(address: str) -> None:
    """A real application would build the report and email it here."""
    print(f"report for {address}")


class DailyReport(Object):
    """A daily report. The key is the recipient's email address."""

    @handler
    async def start(self, at: time) -> datetime:
        """Creates the schedule or changes its time of day. Returns the time of the next run."""
        plan = await self.schedule().put(
            {
                "call": f"DailyReport/{quote(self.key)}/run",
                "cron": f"{at.minute} {at.hour} * * *",
                "zone": ZONE,
            }
        )
        return plan["next_at"]

    @handler
    async def stop(self) -> None:
        await self.schedule().remove()

    @handler
    async def run(self) -> None:
        await send_report(self.key)

    def schedule(self) -> Schedules:
        return Schedules(f"report/{self.key}")
