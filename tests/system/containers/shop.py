"""The program of the tests on Kubernetes. Each of its versions says its number."""

from perdure import Service, signal, step

VERSION = 1

shop = Service("Shop")


@step
async def version() -> int:
    return VERSION


@shop.handler
async def greet(name: str) -> str:
    return f"Hello, {name}!"


@shop.handler
async def buy() -> tuple[int, int]:
    """Returns the versions that ran the first and the last step."""
    first = await version()
    await signal("paid", bool)
    return first, await version()
