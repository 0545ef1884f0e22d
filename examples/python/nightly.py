"""Cron schedules: ``perdure dev examples/python/nightly.py``.

curl localhost:9070/perdure/schedules          # shows the next and last runs
perdure schedules trigger Shop/close_day       # runs it now
"""

from datetime import date, timedelta

from perdure import Schedule, Service, now, step

shop = Service("Shop")


@step
async def sum_up(day: date) -> int:
    """A real application would read the day's orders here."""
    return day.day * 100


@step
async def send_mail(text: str) -> None:
    print(text)


@shop.handler(schedule="0 2 * * * Europe/Berlin")
async def close_day() -> None:
    """Runs every night at 02:00, and resumes where it left off after a crash."""
    day = now().date() - timedelta(days=1)
    await send_mail(f"{day}: {await sum_up(day)} sold")


@shop.handler(schedule=Schedule(every="15m", input="warehouse", jitter="1m"))
async def count_stock(place: str) -> None:
    """Runs every 15 minutes, with up to a minute of jitter."""
    await send_mail(f"counted the {place}")
