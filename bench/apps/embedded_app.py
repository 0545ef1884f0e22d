"""The handlers with the engine in the same process: ``python -m bench.apps.embedded_app PORT
FOLDER``."""

import asyncio
import gc
import sys

import uvloop

from bench.apps.plain_service import Counter, bench
from perdure import Embedded


async def main() -> None:
    async with Embedded(sys.argv[2], bench, Counter, ingress=f"127.0.0.1:{sys.argv[1]}"):
        gc.freeze()  # as docs/python/embedding.md advises
        gc.set_threshold(20_000, 20, 50)
        await asyncio.Event().wait()


if __name__ == "__main__":
    uvloop.run(main())
