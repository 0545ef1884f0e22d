"""What a supervisor keeps of its earlier versions, so that a rollback can restore them."""

import asyncio
from collections.abc import Callable, Iterable

import msgspec

from perdure.core.processes.release import Release
from perdure.core.processes.worker_process import WorkerProcess


class StandbyOffer(msgspec.Struct, frozen=True, kw_only=True):
    """Tells the server which deployments a supervisor runs, and which it could restore."""

    running: tuple[str, ...] = ()
    kept: tuple[str, ...] = ()
    # The deployment that a rollback has replaced, if no reload has succeeded since.
    on_disk: str = ""


class KeptVersions:
    """Holds the old code that reloads have replaced, by deployment ID.

    The code is either in the memory of workers on *standby*, or in a release behind a symlink.
    ``dismiss`` is called with each worker whose time on standby has run out.
    """

    def __init__(self, dismiss: Callable[[WorkerProcess], None]) -> None:
        self._dismiss = dismiss
        self._standbys = dict[WorkerProcess, asyncio.TimerHandle]()
        self._releases = dict[str, Release]()

    def __contains__(self, worker: WorkerProcess) -> bool:
        return worker in self._standbys

    def list_deployments(self) -> tuple[str, ...]:
        self._releases = {id: each for id, each in self._releases.items() if not each.is_deleted}
        return tuple(sorted({*self._releases, *(each.deployment for each in self._standbys)}))

    def keep_release(self, deployments: Iterable[str], release: Release) -> None:
        """Remembers the release from which the workers of ``deployments`` were started."""
        self._releases |= dict.fromkeys(filter(None, deployments), release)

    def keep_worker(self, worker: WorkerProcess, duration_s: float) -> None:
        """Lets a worker finish its steps, and then stand by until ``duration_s`` has passed."""
        worker.stand_by()
        loop = asyncio.get_running_loop()
        self._standbys[worker] = loop.call_later(duration_s, self._expire, worker)

    def forget(self, worker: WorkerProcess) -> None:
        if (timer := self._standbys.pop(worker, None)) is not None:
            timer.cancel()

    def take(self, deployment: str) -> tuple[list[WorkerProcess], Release | None]:
        """Returns and forgets a deployment's standbys, one for each name, and its release."""
        workers = {each.name: each for each in self._standbys if each.deployment == deployment}
        for worker in workers.values():
            self.forget(worker)
        return [*workers.values()], self._releases.pop(deployment, None)

    def _expire(self, worker: WorkerProcess) -> None:
        del self._standbys[worker]
        self._dismiss(worker)
