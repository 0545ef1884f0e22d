"""An endpoint that returns the workers' ``PYTHONHASHSEED``.

``perdure check`` replays with the same seed, so that sets iterate in the same order as on a worker.
"""

import msgspec

from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.json_types import Count
from perdure.admin.api.http.requests import Request
from perdure.core.errors import NotFound
from perdure.node.workers.hash_seed_store import read_seed

_PATH = "/perdure/workers/hash-seed"
ROUTES = Routes("deployments")


class WorkerHashSeed(msgspec.Struct):
    """The `PYTHONHASHSEED` of supervised workers. Keep it secret."""

    seed: Count


@ROUTES.add("GET", _PATH, permission=Permission.CONNECT, is_filtered=True, errors=(404,))
async def get_hash_seed(context: Context, request: Request) -> WorkerHashSeed:
    """Get the `PYTHONHASHSEED` value that supervised workers run with."""
    if (seed := await read_seed(context.metadata)) is None:
        raise NotFound("there is no hash seed, because no supervised worker has requested one")
    return WorkerHashSeed(seed)
