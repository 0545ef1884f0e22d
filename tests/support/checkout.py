"""A program whose checkout has a fault in some versions, for tests of bad deploys."""

import os
from collections.abc import Iterable
from pathlib import Path

from tests.support.server_process import ServerProcess

_PROGRAM = """
from pathlib import Path
from perdure import Service, TerminalError, step

@step
async def charge() -> None:
    if FAULT == "rejects":
        raise TerminalError("unknown currency")
    if FAULT == "crashes" or Path(__file__).with_name("outage").exists():
        raise ConnectionError("no answer")

shop = Service("Shop")

@shop.handler
async def buy(order: int) -> int:
    if FAULT == "breaks":
        raise KeyError("currency")
    await charge()
    return VERSION
"""


def write_checkout(folder: Path, version: int, fault: str = "") -> Path:
    """Writes a version. Its step also fails while the folder has a file called ``outage``."""
    file = folder / "checkout.py"
    file.write_text(f"VERSION, FAULT = {version}, {fault!r}\n{_PROGRAM}")
    # Python would reuse the old bytecode after a change in the same second that keeps the size.
    os.utime(file, (10**9 + 10 * version,) * 2)
    return file


def buy(server: ServerProcess, count: int = 10) -> set[int]:
    """Places orders one by one, and returns the versions that have served them."""
    return {server.call("Shop/buy", order) for order in range(count)}


def send_orders(server: ServerProcess, count: int = 5) -> None:
    for order in range(count):
        server.call("Shop/buy/send", order)


def version_warnings(servers: Iterable[ServerProcess]) -> list[str]:
    """Returns each server's warnings about failing versions, with their advice."""
    statuses = (node.admin("GET", "perdure/cluster") for node in servers)
    problems = (each for status in statuses for each in status["problems"])
    return [f"{each['what']}; {each['advice']}" for each in problems if "the new" in each["what"]]
