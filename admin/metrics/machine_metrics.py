"""Combines the metrics of a machine's engine processes, so that one scrape returns all of them."""

import asyncio
from collections.abc import Iterable, Sequence
from pathlib import Path

from perdure.web.upgrade import UNIX, send_alone

# How long a scrape waits for another engine process. Prometheus gives up after ten seconds.
ENGINE_SCRAPE_MS = 5_000


_HELP = b"# HELP "


async def scrape_processes(sockets: Sequence[Path]) -> list[bytes]:
    """Scrapes the other engine processes through their admin sockets.

    Processes that don't respond are skipped, since the cluster metrics already report them as dead.
    """
    return [text for text in await asyncio.gather(*map(_scrape, sockets)) if text]


def merge(texts: Iterable[bytes]) -> bytes:
    """Merges several scrapes into one document in the Prometheus text format.

    As the format requires, each metric is described once, followed by all of its samples. Samples
    aren't deduplicated, so each scrape must use different label values.
    """
    families: dict[bytes, list[bytes]] = {}
    for text in texts:
        family, is_new = list[bytes](), True
        for line in text.splitlines(keepends=True):
            if line.startswith(_HELP):
                family = families.setdefault(line.split(maxsplit=3)[2], [])
                is_new = not family
            if is_new or not line.startswith(b"#"):
                family.append(line)
    return b"".join(line for family in families.values() for line in family)


async def _scrape(socket: Path) -> bytes:
    try:
        async with asyncio.timeout(ENGINE_SCRAPE_MS / 1000):
            response = await send_alone(f"{UNIX}:{socket}", "GET", "/metrics", [])
    except OSError:  # includes the timeout
        return b""
    return response.body if response.status == 200 else b""
