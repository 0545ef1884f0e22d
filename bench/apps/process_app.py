"""Steps in threads and in processes. The program imports only perdure, so it starts quickly."""

from bench.apps.shapes_app import other as other
from perdure import Service, step

isolation = Service("Isolation")


@step
def in_thread(number: int) -> int:
    return number


@step(process=True)
def in_process(number: int) -> int:
    return number


@step(process="fork")
def in_fork(number: int) -> int:
    return number


@isolation.handler
async def repeat(name: str, count: int) -> None:
    function = {"thread": in_thread, "process": in_process, "fork": in_fork}[name]
    for number in range(count):
        await function(number)
