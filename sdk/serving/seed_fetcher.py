"""Fetches the server's hash seed (``PYTHONHASHSEED``) for ``perdure run --connect``.

All workers use the same seed, so that a set has the same iteration order no matter which worker
replays the invocation.
"""

import asyncio
import random
import ssl
import sys
from typing import Annotated

import msgspec

from perdure.core.escaping import escape
from perdure.core.processes import hash_seed
from perdure.core.processes.child_process import describe_exit, start_child
from perdure.core.processes.hash_seed import HASH_SEED_MAX, HashSeed
from perdure.core.processes.worker_process import WorkerFailed
from perdure.sdk.serving.server_route import (
    UPGRADE_SERVER,
    Refused,
    ServerRoute,
    is_from_ingress,
    refusal,
)

_PATH = "/perdure/connect/hash-seed"
_DELAY_MIN_S, _DELAY_MAX_S = 0.05, 5.0
_REPORTED_DELAY_S = 0.5  # shorter delays are normal while nodes are starting
_OK, _NOT_FOUND = 200, 404
_IMPORT_PROGRAM = """
import os, sys
from perdure.core.processes.child_process import arm_lifeline
from perdure.sdk.serving.program import UnusableProgram, load_for_command
arm_lifeline()
try:
    load_for_command(sys.argv[1])
except UnusableProgram as error:
    print(f"error: {error}", file=sys.stderr, flush=True)
    os._exit(1)
os._exit(0)
"""


class _Response(msgspec.Struct, frozen=True):
    seed: Annotated[int, msgspec.Meta(ge=1, le=HASH_SEED_MAX)]


class SeedFetcher:
    """Provides new workers with the server's hash seed, through environment variables.

    No worker starts until the server has responded.
    """

    def __init__(self, url: str) -> None:
        self.is_waiting = asyncio.Event()  # set once a failure to fetch has been reported
        self._route = ServerRoute(url)
        self._seed: HashSeed | None = None
        self._lock = asyncio.Lock()
        self._refresh_count = 0

    async def environment(self) -> dict[str, str]:
        """Returns the environment variables that set a new worker's hash seed.

        Each call fetches the seed again, because the server may have been replaced.
        Concurrent calls share one request.
        """
        count = self._refresh_count
        async with self._lock:
            if count == self._refresh_count:
                await self._refresh()
                self._refresh_count += 1
        return hash_seed.to_environment(self._seed)

    async def _refresh(self) -> None:
        backoff_s, reported = _DELAY_MIN_S, ""
        while True:
            try:
                self._seed = await self._fetch()
                break
            except (OSError, Refused) as error:
                if self._seed is not None:
                    return  # the worker reports the problem when it tries to connect
                reason = self._explain(error)
            if reason != reported and backoff_s > _REPORTED_DELAY_S:
                print(f"Not connected, retrying: {escape(reason)}", file=sys.stderr, flush=True)
                reported = reason
                self.is_waiting.set()
            await asyncio.sleep(backoff_s * random.uniform(0.5, 1))
            backoff_s = min(2 * backoff_s, _DELAY_MAX_S)

    async def _fetch(self) -> HashSeed:
        response = await self._route.get(_PATH)
        # A proxy may also respond with 404 while the server is down.
        if response.status == _NOT_FOUND and is_from_ingress(response):
            raise Refused(f"the server is too old to supply a hash seed. {UPGRADE_SERVER}")
        if response.status != _OK:
            raise refusal(response)
        try:
            return HashSeed(msgspec.json.decode(response.body, type=_Response).seed)
        except (msgspec.DecodeError, UnicodeDecodeError):  # not a perdure server
            raise refusal(response) from None

    def _explain(self, error: Exception) -> str:
        if isinstance(error, ssl.SSLCertVerificationError):
            return f"{error}. To trust a private CA, set PERDURE_CA_FILE to its certificate"
        return str(error) or f"no response from {self._route}"


async def check_program_while_waiting(fetcher: SeedFetcher, program: str) -> None:
    """Checks that the program can be imported while the hash seed is unavailable.

    No worker starts without the seed, so a broken program would otherwise go unnoticed until the
    server is up. The import runs in a child process, once ``fetcher`` has reported a failure. After
    a successful import, this coroutine waits to be cancelled.

    Raises:
        WorkerFailed: The program can't be loaded.
    """
    await fetcher.is_waiting.wait()
    child = start_child([sys.executable, "-P", "-c", _IMPORT_PROGRAM, program])
    try:
        if code := await child.wait():
            raise WorkerFailed(f"a worker can't start ({describe_exit(code)})")
    finally:
        child.kill()
    await asyncio.Event().wait()
