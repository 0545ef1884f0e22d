"""One crash run: clients that submit random programs during faults, and checks of all they
observed.

The seed determines the programs and the number of kills. Client 3's 17th program is the same in
each run of a seed. How many programs run, and where the kills fall, depends on the machine's speed.
So run a failing seed several times.
"""

import asyncio
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote

from tests.support.calls import NoResponse, Response, post_json, request
from tests.support.child_process import wait_listening
from tests.support.server_process import ServerProcess
from tests.system.process.ledger import LedgerReader, Line, check_steps
from tests.system.process.model import (
    CellState,
    Observed,
    check_cells,
    check_lane,
    check_outcome,
)
from tests.system.process.processes import InterpreterProcess
from tests.system.process.programs import (
    CELL,
    FLOW,
    RUNNER,
    AwaitPromise,
    Generator,
    Json,
    Program,
    awakeable_value,
    cell_key,
    encode,
    promise_value,
    walk,
)

_RETRY_SECONDS = 0.03
_RETRY_SECONDS_MAX = 0.3
_LEDGER_SECONDS = 0.03


@dataclass(frozen=True, slots=True, kw_only=True)
class RunOptions:
    """Parameters of a run. ``use_http_11``: services are called in request/response mode."""

    seed: int
    kills: int
    clients: int = 8
    cells: int = 16
    use_http_11: bool = False
    finish_seconds: float = 120.0


@dataclass(slots=True)
class RunStatistics:
    """Counters of a run, which it prints at the end."""

    server_kills: int = 0
    service_kills: int = 0
    kills_on_ack: int = 0
    programs: int = 0
    invocations: int = 0
    retries: int = 0
    refused: Counter[int] = field(default_factory=Counter[int])
    awakeables: int = 0
    step_reruns: int = 0
    restart_seconds_max: float = 0.0


@dataclass(slots=True)
class Submission:
    """A top-level program, with the id and the outcome of its invocation."""

    program: Program
    invocation: str = ""
    outcome: Json = None


class CrashRun:
    """The state of a run. ``violations`` collects everything that must not happen."""

    def __init__(self, folder: Path, options: RunOptions, server: ServerProcess) -> None:
        self.options = options
        self.server = server
        self.service = InterpreterProcess(folder)
        self.ledger = LedgerReader(self.service.ledger_path)
        self.statistics = RunStatistics()
        self.submissions: list[Submission] = []
        self.lanes: dict[tuple[int, str], list[str]] = {}
        self.violations: list[str] = []
        self.on_ack: Callable[[], None] = lambda: None
        self.is_stopping = asyncio.Event()
        self._never_set = asyncio.Event()

    async def start(self) -> None:
        """Starts server and service, and registers the service."""
        self.server.start()
        self.service.start()
        await wait_listening(self.service, self.service.port)
        await self.server.wait_healthy()
        await self.server.register(self.service.port, use_http_11=self.options.use_http_11)

    @property
    def ingress_port(self) -> int:
        """The port for the next request."""
        return self.server.ingress_port

    def check_alive(self) -> None:
        """Fails if the server ended by itself."""
        self.server.check_alive()

    def close(self) -> None:
        self.server.close()
        self.service.close()
        self.ledger.close()

    # --- Requests that survive restarts ---------------------------------------------------------

    async def request_until_done(self, attempt: Callable[[], Awaitable[Response]]) -> Response:
        """Repeats a request until its response is final.

        Only a missing response and status 503 allow a repetition. Both mean that the request may
        not have taken effect, and can be sent again.
        """
        delay = _RETRY_SECONDS
        while True:
            try:
                response = await attempt()
            except NoResponse:
                self.statistics.retries += 1
            else:
                if response.status != 503:
                    return response
                self.statistics.refused[response.status] += 1
            await pause(self._never_set, delay)
            delay = min(delay * 1.5, _RETRY_SECONDS_MAX)

    async def wait_briefly(self) -> None:
        """Waits between two checks of a condition."""
        await pause(self._never_set, _RETRY_SECONDS)

    async def post(self, path: str, document: Json, key: str | None = None) -> Response:
        headers = {"idempotency-key": key} if key is not None else {}
        return await self.request_until_done(
            lambda: post_json(self.ingress_port, path, document, headers)
        )

    async def get(self, path: str) -> Response:
        return await self.request_until_done(lambda: request(self.ingress_port, "GET", path))

    def expect(self, condition: bool, text: str) -> None:
        if not condition:
            self.violations.append(text)

    # --- Programs -------------------------------------------------------------------------------

    async def call(self, program: Program) -> None:
        """Calls a program and waits. Its idempotency key makes all repetitions a single
        invocation."""
        submission = self._submit(program)
        response = await self.post(_path(program), encode(program), program.name)
        self.on_ack()
        self._record_outcome(submission, response)

    async def send(self, program: Program) -> Submission:
        """Sends a program until it is accepted. From then on, the server must run it."""
        submission = self._submit(program)
        key = None if program.service == FLOW else program.name
        response = await self.post(f"{_path(program)}/send", encode(program), key)
        self.on_ack()
        if response.status != 202:
            self.violations.append(f"{program.name} was not accepted: {response}")
        else:
            submission.invocation = response.json()["invocationId"]
        return submission

    async def attach(self, submission: Submission) -> None:
        """Waits for the result of an accepted program."""
        response = await self.get(f"/restate/invocation/{submission.invocation}/attach")
        self._record_outcome(submission, response)

    async def resolve_promises(self, program: Program) -> None:
        """Resolves the promises of a top-level workflow."""
        for op in program.ops:
            if isinstance(op, AwaitPromise):
                value = promise_value(program.key, op.promise)
                response = await self.post(
                    f"/{FLOW}/{program.key}/settle",
                    {"promise": op.promise, "value": value},
                    f"{program.name}:{op.promise}",
                )
                self.expect(response.body == b'"ok"', f"settling {program.name} gave {response}")

    def _submit(self, program: Program) -> Submission:
        submission = Submission(program)
        self.submissions.append(submission)
        self.statistics.programs += 1
        return submission

    def _record_outcome(self, submission: Submission, response: Response) -> None:
        name = submission.program.name
        invocation = response.headers.get("x-restate-id", "")
        if not submission.invocation:
            submission.invocation = invocation
        self.expect(
            invocation == submission.invocation,
            f"{name} was {submission.invocation} and is {invocation}",
        )
        outcome = _outcome(response)
        if submission.outcome is not None:
            self.expect(
                submission.outcome == outcome,
                f"{name} gave {submission.outcome!r}, and now {outcome!r}",
            )
        submission.outcome = outcome

    # --- Clients --------------------------------------------------------------------------------

    async def client(self, number: int) -> None:
        """Submits this client's programs one after the other, until the run stops."""
        dice = random.Random(f"{self.options.seed}/client/{number}")
        generator = Generator(dice, self.options.cells)
        async with asyncio.TaskGroup() as waiting:
            ordinal = 0
            while not self.is_stopping.is_set():
                name = f"c{number}-{ordinal}"
                ordinal += 1
                kind = dice.choices(("call", "send", "lane", "flow"), (40, 35, 20, 5))[0]
                pause_seconds = dice.uniform(0, 0.25)
                if kind == "flow":
                    program = generator.program(name, FLOW)
                    waiting.create_task(self.attach(await self.send(program)))
                    waiting.create_task(self.resolve_promises(program))
                elif kind == "lane":
                    key = cell_key(dice.randrange(2))
                    program = generator.lane(name, key)
                    waiting.create_task(self.attach(await self.send(program)))
                    self.lanes.setdefault((number, key), []).append(name)
                else:
                    program = generator.program(name, dice.choice((RUNNER, RUNNER, CELL)))
                    if kind == "call":
                        await self.call(program)
                    else:
                        waiting.create_task(self.attach(await self.send(program)))
                await pause(self.is_stopping, pause_seconds)

    async def resolve_awakeables(self, done: asyncio.Event) -> None:
        """Resolves every awakeable in the ledger, each twice."""
        resolved: set[str] = set()
        async with asyncio.TaskGroup() as requests:
            while not done.is_set():
                for line in self.ledger.read_new():
                    if line.kind == "wake" and line.value not in resolved:
                        resolved.add(line.value)
                        requests.create_task(self._resolve(line))
                await pause(done, _LEDGER_SECONDS)
        self.statistics.awakeables = len(resolved)

    async def _resolve(self, line: Line) -> None:
        for _ in range(2):
            response = await self.post(
                f"/restate/awakeables/{line.value}/resolve", awakeable_value(*line.operation_id)
            )
            self.expect(response.status == 202, f"resolving {line} gave {response}")

    # --- The end --------------------------------------------------------------------------------

    async def wait_quiet(self) -> None:
        """Waits until all programs have completed, including those that no client waits for."""
        names = {item.name for top in self.submissions for item in walk(top.program)}
        self.statistics.invocations = len(names)
        deadline = time.monotonic() + self.options.finish_seconds
        while missing := names - {line.name for line in self.ledger.lines if line.kind == "end"}:
            self.check_alive()
            if time.monotonic() > deadline:
                self.violations.append(f"never ran to the end: {sorted(missing)[:20]}")
                return
            await self.wait_briefly()

    async def read_cells(self) -> dict[str, CellState]:
        """Returns the final state of all cells."""
        cells: dict[str, CellState] = {}
        for number in range(self.options.cells):
            key = cell_key(number)
            response = await self.get(f"/{CELL}/{quote(key, safe='')}/read")
            if response.status != 200:
                self.violations.append(f"reading {key} gave {response}")
                continue
            document = response.json()
            cells[key] = CellState(document["count"], tuple(document["log"]))
        return cells

    async def attach_all(self) -> None:
        """Requests all results again; ``_record_outcome`` compares them."""
        for submission in self.submissions:
            await self.attach(submission)

    async def resend_all(self) -> None:
        """Sends all requests again. Each must be recognized as accepted before."""
        for submission in self.submissions:
            program = submission.program
            key = None if program.service == FLOW else program.name
            response = await self.post(f"{_path(program)}/send", encode(program), key)
            known = response.status == 202 and response.json() == {
                "invocationId": submission.invocation,
                "status": "PreviouslyAccepted",
            }
            self.expect(known, f"repeating {program.name} gave {response}")

    def check(self, cells: dict[str, CellState]) -> None:
        """Compares all observations with the model."""
        observed = Observed()
        for submission in self.submissions:
            check_outcome(submission.program, submission.outcome, observed)
        self.violations.extend(observed.violations)
        self.violations.extend(
            check_cells([item.program for item in self.submissions], cells, observed)
        )
        for (_, key), names in self.lanes.items():
            self.violations.extend(check_lane(names, key, cells[key]))
        self.ledger.read_new()
        steps = check_steps(self.ledger.lines)
        self.statistics.step_reruns = steps.reruns
        self.violations.extend(steps.violations)
        self.violations.extend(
            f"{operation_id} reported {nonce}, the handler saw {steps.seen.get(operation_id)}"
            for operation_id, nonce in observed.nonces.items()
            if steps.seen.get(operation_id) != nonce
        )


async def pause(stop: asyncio.Event, seconds: float) -> None:
    """Waits for ``seconds``, or until ``stop`` is set."""
    try:
        async with asyncio.timeout(seconds):
            await stop.wait()
    except TimeoutError:
        pass


def _path(program: Program) -> str:
    key = f"/{quote(program.key, safe='')}" if program.key else ""
    return f"/{program.service}{key}/run"


def _outcome(response: Response) -> Json:
    if response.status == 200:
        return {"returned": response.json()}
    try:
        document = response.json()
        return {"failed": document["message"], "code": document["code"]}
    except (ValueError, KeyError, TypeError):
        return {"failed": response.body.decode(errors="replace"), "code": response.status}
