"""Three nodes and three worker hosts in namespaces, with clients that keep the workers busy."""

import asyncio
import random
import shlex
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import asdict, replace
from itertools import count, cycle
from pathlib import Path

from tests.support.calls import NoResponse, Response, post_json, request
from tests.support.child_process import ProcessFailed
from tests.system.chaos.cluster_view import ADMIN, INGRESS, ClusterView, tail
from tests.system.chaos.workers import checks, program
from tests.system.chaos.workers.history import ENDINGS, Census, History, parse_executions
from tests.system.chaos.workers.program import STOP_GRACE_SECONDS, Job, Work
from tests.system.namespaces.compose import Service, read_services
from tests.system.namespaces.links import Link
from tests.system.namespaces.machine import IMAGES, Container, Machine
from tests.system.process.previous_release import PREVIOUS_RELEASE, RELEASE_COMMITS
from tools.repository import ROOT

NEW_RELEASE = str(ROOT / "src")
PROGRAM = "jobs.py"
_HOSTS = ("worker-1", "worker-2", "worker-3")
_NODES = "nodes"  # a name for the addresses of all nodes
_CLIENTS = len(_HOSTS) * checks.CONCURRENCY + 4  # more than the workers can take
_KEYS = ("a", "b", "c", "d")
_REQUEST_SECONDS = 5.0
_ROLLBACK = "/perdure/rollback"
_POLL_SECONDS = 0.5
_FINISH_SECONDS = 240.0
_SETTINGS = {
    "PERDURE_WORKER__PARTITION_COUNT": "6",
    "PERDURE_INVOKER__INACTIVITY_TIMEOUT": f"{checks.INACTIVITY_SECONDS}s",
    "PERDURE_INVOKER__ABORT_TIMEOUT": f"{checks.ABORT_SECONDS}s",
    "PERDURE_INVOKER__KEEP_ALIVE_TIMEOUT": f"{checks.INACTIVITY_SECONDS}s",
}


class WorkersRun(ClusterView):
    """The state of a run. ``is_old``: nodes and workers start with the previous release."""

    def __init__(self, folder: Path, seed: int, *, is_old: bool) -> None:
        self.folder = folder
        self.seed = seed
        self.history = History()
        self._log = folder / "steps.jsonl"
        self._log.touch()
        release = str(_extract_release(folder / "release")) if is_old else NEW_RELEASE
        nodes = [each for each in read_services(known_images=IMAGES).values() if each.is_built]
        services = [*map(_node, nodes), *(self._host(name, release) for name in _HOSTS)]
        by_name = {service.name: service for service in services}
        self.machine = Machine(folder, by_name, seed=seed, publish=False)
        self.nodes = [self.machine.containers[node.name] for node in nodes]
        self.hosts = [self.machine.containers[name] for name in _HOSTS]
        self.removed = set[str]()
        self.cut_links = Counter[Link]()  # with the number of faults that have cut each
        self._next_node = cycle(self.nodes)
        self._is_stopping = False
        with (folder / "hosts").open("a") as hosts:
            hosts.writelines(f"{node.address} {_NODES}\n" for node in self.nodes)
        for node in self.nodes:
            node.environment["PYTHONPATH"] = release

    def check_alive(self) -> None:
        for node in self.nodes:
            if node.process is not None and node.process.poll() is not None:
                raise ProcessFailed(f"{node.name} exited on its own: {tail(node)}")

    async def start(self) -> None:
        for node in self.nodes:
            node.start()
        await self.wait_healed()
        key = {"name": "jobs", "role": "service"}
        created = await self._retry(ADMIN, lambda port: post_json(port, "/perdure/keys", key))
        for host in self.hosts:
            host.environment["PERDURE_AUTH_TOKEN"] = created.json()["key"]
            host.start()

    async def load(self, inject: Callable[[], Awaitable[None]]) -> None:
        """Runs jobs for as long as ``inject`` takes, and then waits for them to finish."""
        census = asyncio.create_task(self._take_censuses())
        try:
            with suppress(TimeoutError):  # the checks name the jobs that are left
                async with asyncio.timeout(None) as limit, asyncio.TaskGroup() as group:
                    for number in range(_CLIENTS):
                        group.create_task(self._client(number))
                    await inject()
                    self._is_stopping = True
                    limit.reschedule(asyncio.get_running_loop().time() + _FINISH_SECONDS)
        finally:
            if not census.cancel():
                census.result()
        self.check_alive()
        self.history.executions = parse_executions(self._log.read_text().splitlines())

    async def find_preferred(self) -> str:
        """Returns the ID of the version that receives new calls."""
        response = await self._retry(ADMIN, lambda port: request(port, "GET", _ROLLBACK), also=501)
        [preferred] = [each for each in response.json()["versions"] if each["is_preferred"]]
        return preferred["deployment"]

    async def roll_back(self, deployment: str) -> None:
        """Retries while node faults get in the way."""
        body = {"version": deployment}
        async with asyncio.timeout(_FINISH_SECONDS):
            response = await self._retry(ADMIN, lambda e: post_json(e, _ROLLBACK, body), also=409)
        assert response.status == 200, response

    def _host(self, name: str, release: str) -> Service:
        """Process 1 is a shell, so that orphans would survive. It restarts ``perdure run``."""
        home = self.folder / f"{name}-home"
        home.mkdir()
        shutil.copy(program.__file__, home / PROGRAM)
        (home / "release").write_text(release)
        command = [sys.executable, "-m", "perdure", "run", PROGRAM]
        command += ["--connect", f"http://{_NODES}:{INGRESS}"]
        command += ["--grace", str(checks.SHUTDOWN_GRACE_SECONDS)]
        script = f"while true; do PYTHONPATH=$(cat release) {shlex.join(command)}; sleep 1; done"
        return Service(
            name=name,
            image="python",
            is_built=False,
            command=("sh", "-c", script),
            environment={
                "STEP_LOG": str(self._log),
                "PERDURE_CONCURRENCY": str(checks.CONCURRENCY),
                "TMPDIR": str(home),
            },
            folder=str(home),
        )

    async def _client(self, number: int) -> None:
        dice = random.Random(f"{self.seed}/client/{number}")
        # Two clients share each object, so that an invocation is always waiting for its lock.
        key = _KEYS[number // 2] if number < 2 * len(_KEYS) else ""
        for serial in count():
            if self._is_stopping:
                return
            job = _random_job(dice, f"job-{number}-{serial}", key)
            await self._run_job(job, dice.uniform(0, sum(work.seconds for work in job.steps)))

    async def _run_job(self, job: Job, interrupt_after: float) -> None:
        self.history.jobs.append(job)
        path = f"/Machine/{job.key}/run/send" if job.key else "/Jobs/run/send"
        headers = {"idempotency-key": job.name}
        sent = await self._retry(
            INGRESS, lambda port: post_json(port, path, asdict(job), headers), also=404
        )
        id = sent.json()["invocationId"]
        self.note(f"{job.name} is {id}: {job}")
        if job.ending in ("cancel", "kill"):
            await asyncio.sleep(interrupt_after)
            self.note(f"{job.ending} {job.name}")
            operation = f"/invocations/{id}/{job.ending}"
            await self._retry(ADMIN, lambda port: request(port, "PATCH", operation))
        attach = f"/restate/invocation/{id}/attach"
        result = await self._retry(INGRESS, lambda port: request(port, "GET", attach))
        self.note(f"{job.name} ended with {result.status}: {result.body.decode()}")
        self.history.statuses[job.name] = result.status

    async def _retry(
        self, port: int, send: Callable[[int], Awaitable[Response]], also: int = 503
    ) -> Response:
        """Tries the nodes in turn until one responds with a status other than 503 and ``also``."""
        while True:
            with suppress(NoResponse, TimeoutError):
                async with asyncio.timeout(_REQUEST_SECONDS):
                    response = await send(next(self._next_node).ports[port])
                if response.status not in (503, also):
                    return response
            await asyncio.sleep(_POLL_SECONDS)

    def note(self, text: str) -> None:
        """Adds a line to the timeline, which relates the history's times to those in the logs."""
        with (self.folder / "timeline.txt").open("a") as file:
            print(f"{time.monotonic():.1f} {time.strftime('%T', time.gmtime())} {text}", file=file)

    async def _take_censuses(self) -> None:
        while True:
            names = frozenset(name for host in self.hosts for name in _live_processes(host))
            self.history.censuses.append(Census(time.monotonic(), names))
            await asyncio.sleep(_POLL_SECONDS)


def _live_processes(host: Container) -> list[str]:
    """Returns the names of a host's processes, as ``program.identify`` does from within."""
    found = []
    for pid in host.processes():
        with suppress(FileNotFoundError, ProcessLookupError):
            stat = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            status = Path(f"/proc/{pid}/status").read_text()
            inner_pid = status.partition("NSpid:")[2].partition("\n")[0].split()[-1]
            if stat[0] != "Z":
                found.append(f"{host.name}/{inner_pid}/{stat[19]}")
    return found


def _random_job(dice: random.Random, name: str, key: str) -> Job:
    def work(name: str, longest: float) -> Work:
        # A step that lingers beyond its grace is abandoned, and its worker is replaced.
        [linger] = dice.choices([0.0, STOP_GRACE_SECONDS / 2, STOP_GRACE_SECONDS * 2], [8, 15, 1])
        kind = dice.choice(["async", "thread", "process"])
        return Work(name, kind, round(longest ** dice.random() ** 0.7, 1), linger)

    ending = dice.choice(["success", *ENDINGS, *(["kill"] * 3 if key else [])])
    steps = [work("prepare", 4), work("book", 20 if key else 60)]
    return Job(name, key, ending, steps[dice.randrange(2) :])


def _node(service: Service) -> Service:
    """Returns a node of the compose file, with short timeouts and without an object store."""
    kept = {name: value for name, value in service.environment.items() if "SNAPSHOTS" not in name}
    command = (sys.executable, "-m", "perdure", "server")
    return replace(service, command=command, environment=kept | _SETTINGS, after=())


def _extract_release(folder: Path) -> Path:
    """Returns the folder to put on ``PYTHONPATH`` to run the previous release."""
    folder.mkdir()
    commit = RELEASE_COMMITS[PREVIOUS_RELEASE]
    archive = subprocess.check_output(["git", "-C", ROOT, "archive", commit])
    subprocess.run(["tar", "--extract", "--directory", folder], input=archive, check=True)
    return folder / "src"
