"""The program under test: handlers that interpret the operations in their input.

Handlers and steps report what they see to the ledger. Every payload contains its tenant's secret,
so that the stored rows can be searched for it.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from typing import Any, NamedTuple, assert_never

import msgspec
from tests.simulation.harness.product import scenario as s
from tests.simulation.harness.product.backend import HOST
from tests.simulation.harness.product.blocking import blocking_if, in_task, make_saga
from tests.simulation.harness.product.ledger import Execution, Kind, Ledger

import perdure
from perdure import Gather, Pool, Service, TerminalError, Unique, handler, step
from perdure.sdk.api.handlers import declared
from perdure.sdk.errors import JournalMismatch
from perdure.sdk.runtime.handler_attempt import running_handler_attempt

SECRET = "secret-of-"
SHARED = "everyone"
"""The tenant of work that belongs to all tenants."""

CODEC = perdure.AesGcmCodec({"k1": "A" * 43 + "="})
RETENTION_S = 600
METERED_BURST, METERED_INTERVAL_S = 3, 5
SCHEDULE = "Jobs/yearly"
SCHEDULED_TOKEN = -1
BACKOFF_S = 15
_COMPENSATION_S = 2
_POST_TIMEOUT_S = 9


class Job(msgspec.Struct, frozen=True, omit_defaults=True):
    """A handler's input. The fields with defaults are what its earlier runs have done."""

    token: int
    tenant: str
    secret: str
    body: str  # JSON, because a recursive schema would make each registration slow
    run: int = 0
    stored: str = ""
    is_approved: bool = False
    published: tuple[str, ...] = ()


_decode = msgspec.json.Decoder(s.Operations).decode


def _encode(operations: s.Operations) -> str:
    return msgspec.json.encode(operations).decode()


class Release(NamedTuple):
    """The declared options that change from one deploy to the next."""

    number: int = 0
    concurrency: int | None = None
    pool: str = "tuned"


@dataclass
class World:
    """What steps act on."""

    ledger: Ledger
    fixed_tenants: set[str] = field(default_factory=set)
    flaky_steps_tried: set[str] = field(default_factory=set)
    settled_loops: set[int] = field(default_factory=set)  # their order no longer changes


_worlds: list[World] = []


@contextmanager
def acting_on(world: World) -> Iterator[None]:
    """Connects all programs to a world. They are built once, and shared between runs."""
    _worlds.append(world)
    try:
        yield
    finally:
        _worlds.pop()


def _record(kind: Kind, token: int, detail: Any = None) -> None:
    _worlds[-1].ledger.record(kind, token, perdure.invocation().id, detail)


def _record_action(token: int, action: str) -> None:
    if not running_handler_attempt().journal.commands_to_replay:
        _record(Kind.ACTED, token, action)


# --- Steps ----------------------------------------------------------------------------------------


def _identify_step() -> tuple[str, str]:
    """Returns the invocation and the idempotency key of the running step."""
    key = perdure.current_step().idempotency_key
    return key.partition("-")[0], key


def _is_first_execution() -> bool:
    tried, (_, key) = _worlds[-1].flaky_steps_tried, _identify_step()
    is_first = key not in tried
    tried.add(key)
    return is_first


async def _take_time(token: int, seconds: int, stop_seconds: int = 0) -> None:
    ledger = _worlds[-1].ledger
    execution = Execution(token, *_identify_step(), began=ledger.now())
    ledger.executions.append(execution)
    try:
        await asyncio.sleep(seconds)
    except asyncio.CancelledError:
        execution.interrupted = ledger.now()
        await asyncio.sleep(stop_seconds)
        raise
    finally:
        execution.ended = ledger.now()


@step(stop_grace=10)
async def work(operation: s.Work, secret: str) -> str:
    if operation.is_flaky and _is_first_execution():
        raise OSError(secret)
    if operation.is_flaky and perdure.current_step().attempt == 2:
        _worlds[-1].ledger.record(Kind.RETRIED, operation.token, _identify_step()[0])
    await _take_time(operation.token, operation.seconds, operation.stop_seconds)
    return secret


@step
async def fail(token: int, secret: str) -> None:
    id, key = _identify_step()
    _worlds[-1].ledger.record(Kind.ATTEMPTED, token, id, (key, perdure.current_step().attempt))
    raise OSError(secret)


def step_options(operation: s.Exhaust) -> dict[str, Any]:
    """Returns the options for ``using``."""
    retry = perdure.Retry(tries=operation.tries, first=operation.delay, factor=1)
    return {"retry": retry, "timeout": 60}


@step
async def poll(token: int, race: str) -> None:
    id, key = _identify_step()
    _worlds[-1].ledger.record(Kind.POLLED, token, id, (race, key))
    if _is_first_execution():
        raise perdure.RetryLater(BACKOFF_S)


@step(retry=perdure.Retry(tries=1, on=OSError))
async def transfer(token: int, secret: str) -> None:
    _worlds[-1].ledger.record(Kind.TRANSFERRED, token, *_identify_step())
    if _is_first_execution():
        raise KeyError(secret)


# A timeout or a dropped connection is an ``OSError``, but must not be retried.
@step(at_most_once=True, retry=perdure.Retry(on=OSError), timeout=_POST_TIMEOUT_S)
async def post(operation: s.Post, secret: str) -> None:
    failure, is_first = operation.failure, _is_first_execution()
    if failure == "refused" and is_first:
        raise ConnectionRefusedError(secret)
    if failure == "busy" and is_first:
        raise perdure.RetryLater(2)
    _worlds[-1].ledger.record(Kind.POSTED, operation.token, *_identify_step())
    seconds = _POST_TIMEOUT_S + 1 if failure == "timeout" else operation.seconds
    await _take_time(operation.token, seconds)
    if failure == "error":
        raise KeyError(secret)
    if failure == "dropped":
        raise ConnectionResetError(secret)


@step
async def echo(item: str) -> str:
    return item


@step
async def configure(token: int, release: int) -> None: ...


@step
async def gate(token: int, tenant: str, secret: str) -> None:
    world = _worlds[-1]
    is_fixed = tenant in world.fixed_tenants
    world.ledger.record(
        Kind.GATE_PASSED if is_fixed else Kind.GATE_FAILED, token, *_identify_step()
    )
    if not is_fixed:
        raise TerminalError(secret, code=422)


@step
async def is_fixed(tenant: str) -> bool:
    return tenant in _worlds[-1].fixed_tenants


@step
async def ask(token: int, awakeable_id: str) -> None:
    _worlds[-1].ledger.record(Kind.ASKED, token, _identify_step()[0], awakeable_id)


@step
async def book() -> None: ...


@step
async def compensate(token: int) -> None:
    await _take_time(token, _COMPENSATION_S)


@step
async def notify(invocation_id: str) -> None:
    _worlds[-1].ledger.record(Kind.NOTIFIED, invocation=invocation_id)


# --- The interpreter ------------------------------------------------------------------------------


class _Interpreter:
    """Interprets one run of a job, and keeps track of what its state and stream should contain."""

    def __init__(self, program: "Program", job: Job, instance: Any = None) -> None:
        self._program, self._job, self._instance = program, job, instance
        self._awakeables: list[Any] = []
        self._tasks: list[asyncio.Task[None]] = []

    async def run(self) -> str:
        _record(Kind.ENTERED, self._job.token, self._job.run)
        _record(Kind.PLACED, self._job.token, HOST.get(None))
        try:
            await self._perform_all(_decode(self._job.body))
            for awakeable in self._awakeables:
                await awakeable
        except TerminalError as error:
            _record(Kind.RAISED, self._job.token, str(error))
            raise
        _record(Kind.RETURNED, self._job.token, self._job.published)
        return self._job.secret

    def _remember(self, **changes: Any) -> None:
        self._job = msgspec.structs.replace(self._job, **changes)

    async def _perform_all(self, operations: s.Operations) -> None:
        for index, operation in enumerate(operations):
            if isinstance(operation, s.Continue):
                self._remember(body=_encode(operations[index + 1 :]), run=self._job.run + 1)
                perdure.continue_as_new(self._job)
            await self._perform(operation)

    async def _perform(self, operation: s.Operation) -> None:
        job = self._job
        match operation:
            case s.Work(in_background=True):
                self._tasks.append(asyncio.create_task(self._work(operation)))
                await asyncio.sleep(1)  # so that the step starts
            case s.Work():
                await self._work(operation)
            case s.Exhaust():
                await self._exhaust(operation)
            case s.Race():
                await self._race(operation)
            case s.Break():
                await self._break(operation)
            case s.Post():
                await self._post(operation)
            case s.Loop():
                await self._loop(operation)
            case s.Gate(token):
                await gate(token, job.tenant, job.secret)
            case s.Sleep(seconds, catches_cancellation):
                with suppress(*[asyncio.CancelledError] * catches_cancellation):
                    await asyncio.sleep(seconds)
            case s.Ask(token):
                awakeable = perdure.awakeable(str)
                await ask(token, awakeable.id)
                self._awakeables.append(awakeable)  # If the step times out, nobody will answer.
            case s.Receive(token):
                _record(Kind.AWAITS_SIGNAL, token)
                await perdure.signal(signal_name(token), str)
            case s.Approval(token):
                await self._await_approval(token)
            case s.Store(token):
                await self._store(token)
            case s.Publish(token):
                await perdure.stream(message := f"{token} {job.secret}")
                self._remember(published=(*job.published, message))
            case s.Timeout():
                await in_task(self._limit_time(operation))
            case s.Compensated():
                await self._run_saga(operation)
            case s.Call():
                await self._call(operation)
            case s.Continue():
                raise AssertionError("a handler continues only at its top level")
            case _:
                assert_never(operation)

    async def _limit_time(self, operation: s.Timeout) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(operation.seconds):
                await self._perform_all(operation.body)

    async def _work(self, operation: s.Work) -> None:
        await work(operation, self._job.secret)

    async def _exhaust(self, operation: s.Exhaust) -> None:
        limited = fail.using(**step_options(operation))
        calls = [limited(operation.token, self._job.secret) for _ in range(operation.steps)]
        await asyncio.gather(*calls, return_exceptions=True)
        _record(Kind.EXHAUSTED, operation.token)

    async def _race(self, operation: s.Race) -> None:
        ledger, id, token = _worlds[-1].ledger, perdure.invocation().id, operation.token
        race, reached_at = perdure.uuid4().hex[:8], ledger.now()
        polling = asyncio.ensure_future(poll(token, race))
        try:
            if await in_task(self._await_rival(operation, race, polling)):
                _record(Kind.RIVAL_RECEIVED, token, (race, operation.rival))
            if operation.awaits_retry:
                await polling
        finally:
            ledger.record(Kind.RACE_LEFT, token, id, (race, reached_at))
            polling.cancel()

    async def _await_rival(self, operation: s.Race, race: str, polling: asyncio.Future) -> bool:
        """Returns whether the rival arrived before the step had ended."""
        if operation.rival == "timeout":
            _record(Kind.RIVAL_DUE, operation.token, (race, operation.seconds))
            with suppress(TimeoutError):
                async with asyncio.timeout(operation.seconds) as timeout:
                    await (asyncio.shield(polling) if operation.awaits_retry else polling)
            return timeout.expired()
        ring, arguments = self._program.handlers["ring"], (operation, race, perdure.invocation().id)
        if operation.rival == "signal":
            ring.send(*arguments)
        rival = perdure.signal(race, bool) if operation.rival == "signal" else ring(*arguments)
        try:
            await asyncio.wait([polling, rival], return_when=asyncio.FIRST_COMPLETED)
            return rival.done()
        finally:
            rival.cancel()

    async def _break(self, operation: s.Break) -> None:
        token, secret = operation.token, self._job.secret
        try:
            await asyncio.gather(
                *(transfer(token, secret) for _ in range(operation.steps)),
                work(s.Work(token, operation.seconds), secret),
                *(poll(token, "") for _ in range(operation.has_backoff)),
            )
        except perdure.StepFailed as error:
            _record(Kind.GAVE_UP, token, str(error))
            raise

    async def _post(self, operation: s.Post) -> None:
        _record(Kind.POSTING, operation.token)
        try:
            await post(operation, self._job.secret)
        except TerminalError as error:
            outcome = "unknown" if isinstance(error, perdure.OutcomeUnknown) else "failed"
        else:
            outcome = "done"
        _record(Kind.POST_ENDED, operation.token, outcome)

    async def _loop(self, loop: s.Loop) -> None:
        await self._configure(loop.token)
        items, settled = [f"{loop.token}a", f"{loop.token}b"], _worlds[-1].settled_loops
        # Only one replay differs, as if on another worker, so that the invocation can still end.
        is_recorded = running_handler_attempt().journal.commands_to_replay >= len(items)
        if is_recorded and loop.token not in settled:
            settled.add(loop.token)
            items.reverse()
        results = await asyncio.gather(*map(echo, items))
        await asyncio.sleep(loop.seconds)
        await self._configure(loop.token)
        settled.add(loop.token)
        _record(Kind.LOOPED, loop.token, (tuple(items), tuple(results)))

    async def _configure(self, token: int) -> None:
        try:
            await configure(token, self._program.release.number)
        except JournalMismatch:
            _record(Kind.CONFIGURED, token, False)
            raise
        _record(Kind.CONFIGURED, token, True)

    async def _await_approval(self, token: int) -> None:
        if self._job.is_approved:
            _record(Kind.READ, token, (self._job.secret, await self._instance.approval.peek()))
        _record(Kind.AWAITS_PROMISE, token, self._instance.key)
        await self._instance.approval
        self._remember(is_approved=True)

    async def _store(self, token: int) -> None:
        # Only the fixed code reads first, so a rerun sees values that no journal has recorded. An
        # object's state isn't checked, because other invocations assign it too.
        if isinstance(self._instance, perdure.Workflow) and await is_fixed(self._job.tenant):
            _record(Kind.READ, token, (self._job.stored, self._instance.value))
        _record_action(token, "write")
        self._instance.value = value = f"{token} {self._job.secret}"
        self._remember(stored=value)

    async def _run_saga(self, operation: s.Compensated) -> None:
        token = operation.token
        async with make_saga() as saga:
            saga.undo(_record, Kind.SAGA_ENDED, token)
            saga.undo(
                self._program.handlers["undo"] if operation.calls_handler else compensate, token
            )
            await book()
            _record(Kind.SAGA_BEGAN, token)
            await self._perform_all(operation.body)
        _record(Kind.SAGA_ENDED, token)

    async def _call(self, call: s.Call) -> None:
        target, options, argument = self._program.prepare(call, self._job.tenant)
        _record_action(self._job.token, "call" if call.is_awaited else "send")
        if call.is_awaited:
            await target.using(**options)(argument)
        else:
            started = await target.using(**options).send(argument).id()
            _worlds[-1].ledger.record(Kind.SENT, call.token, started)


async def ring(operation: s.Race, race: str, racer: str) -> None:
    """The handler whose signal or result is the rival in a race."""
    await asyncio.sleep(operation.seconds)
    _worlds[-1].ledger.record(Kind.RIVAL_DUE, operation.token, racer, (race, 0))
    if operation.rival == "signal":
        await perdure.running(racer).signal(race, True)


def signal_name(token: int) -> str:
    return f"signal-{token}"


def key_of(token: int) -> str:
    return f"key-{token}"


# --- The services ---------------------------------------------------------------------------------

_LABELS = {"tenant": "{input:/tenant}"}
SERVICE_OPTIONS: dict[str, Any] = {"inactivity_timeout": 5, "retention": RETENTION_S}


def workflow_options(setup: s.Setup) -> dict[str, Any]:
    """Returns the options that the workflow's class declares."""
    return {**SERVICE_OPTIONS, "reusable": setup.has_reusable_workflows}


def handler_options(setup: s.Setup, release: Release) -> dict[str, dict[str, Any]]:
    """Returns the options that each handler declares."""
    one_slot = Pool("pooled", concurrency=1, queue=1)
    rate = f"{60 // METERED_INTERVAL_S}/1m"
    metered = Pool("metered/{input:/tenant}", rate=rate, burst=METERED_BURST)
    tuned = [Pool(release.pool, concurrency=release.concurrency)] if release.concurrency else []
    keyed = {"labels": _LABELS, "lazy_state": setup.has_lazy_state}
    return {
        "plain": {"labels": _LABELS},
        "pooled": {"labels": _LABELS, "pools": one_slot},
        "metered": {"labels": _LABELS, "pools": metered},
        "tuned": {"labels": {**_LABELS, "release": str(release.number)}, "pools": tuned},
        "debounced": {"gather": Gather(quiet="2s", at_most="6s", by="{header:group}")},
        "batch": {"gather": Gather(count=3, within="6s")},
        "yearly": {"schedule": "0 2 1 6 *", "deadline": 5},
        "object": {
            **keyed,
            "journal_retention": 1 if setup.has_brief_journals else None,
            "pools": [one_slot] * setup.has_pooled_objects,
        },
        "workflow": {**keyed, "pools": [one_slot] * setup.has_pooled_workflows},
    }


class Program:
    """The services of one release."""

    def __init__(self, setup: s.Setup, release: Release) -> None:
        self.release = release
        self._blocking = blocking_if(setup.has_sync_handlers)
        self.codec = CODEC if setup.has_codec else None
        options = handler_options(setup, release)
        self._jobs = Service("Jobs", **SERVICE_OPTIONS)
        self.handlers = self._declare_jobs(options)
        self.classes = self._declare_classes(options, workflow_options(setup))
        self._elsewhere = Service("Jobs", elsewhere=True).handler(name="plain")(self._interpreter())
        self._services = self._jobs, *self.classes.values()
        self._discover = cache(perdure.App(*self._services, codec=self.codec).discover)

    def make_app(self, host: s.Host | None = None) -> perdure.App:
        app = perdure.App(*self._services, codec=self.codec)
        if host is not None:
            app.context.run(HOST.set, host)
        app.discover = self._discover  # building the manifest takes as long as half a run
        return app

    def prepare(self, call: s.Call, tenant: str) -> tuple[Any, dict[str, Any], Any]:
        """Returns the handler, the options for ``using`` and the argument of a call."""
        tenant, key = SHARED if call.is_shared else tenant, key_of(call.token)
        job = Job(call.token, tenant, SECRET + tenant, _encode(call.body))
        has_own_label = call.is_shared or call.target in s.GATHERED
        options = {
            "unique": Unique(key, replace=call.unique == "replace") if call.unique else None,
            "deadline": call.deadline,
            "delay": call.delay,
            "idempotency_key": key if call.is_idempotent else None,
            "scope": "scope" if call.is_scoped else None,
            "limit_key": key if call.is_scoped else None,
            "labels": {"tenant": tenant} if has_own_label else None,
            "headers": {"group": key} if call.target == "debounced" else None,
            "host": call.host,
        }
        if call.target in s.KEYED:
            return self.classes[call.target](key).run, options, job
        if call.is_elsewhere and call.target == "plain":
            return self._elsewhere, options, job
        return self.handlers[call.target], options, [job] if call.target == "batch" else job

    def _interpreter(self) -> Any:
        @self._blocking
        async def interpret(job: Job) -> str:
            return await _Interpreter(self, job).run()

        return interpret

    def _declare_jobs(self, options: dict[str, dict[str, Any]]) -> dict[str, Any]:
        async def batch(jobs: list[Job]) -> None:
            for job in jobs:
                _record(Kind.ENTERED, job.token, 0)
            try:
                for job in jobs:
                    await _Interpreter(self, job).run()
            except TerminalError as error:
                for job in jobs:
                    _record(Kind.RAISED, job.token, str(error))
                raise

        async def undo(token: int) -> None:
            await asyncio.sleep(_COMPENSATION_S)

        async def yearly() -> None:
            await work(s.Work(SCHEDULED_TOKEN, seconds=2), "")

        async def on_failure(event: dict[str, Any]) -> None:
            await notify(event["subject"])

        names = ("plain", "pooled", "metered", "tuned", "debounced")
        functions = {name: self._interpreter() for name in names}
        functions |= {"batch": batch, "undo": undo, "yearly": yearly, "on_failure": on_failure}
        functions["ring"] = ring
        return {
            name: self._jobs.handler(name=name, **options.get(name, {}))(function)
            for name, function in functions.items()
        }

    def _declare_classes(
        self, options: dict[str, dict[str, Any]], of_workflow: dict[str, Any]
    ) -> dict[str, Any]:
        program = self

        class Thing(perdure.Object, **SERVICE_OPTIONS):
            value = perdure.state("")

            @handler(**options["object"])
            @program._blocking
            async def run(self, job: Job) -> str:
                return await _Interpreter(program, job, self).run()

        class Flow(perdure.Workflow, **of_workflow):
            value = perdure.state("")
            approval = perdure.promise(str)

            @handler(**options["workflow"])
            @program._blocking
            async def run(self, job: Job) -> str:
                return await _Interpreter(program, job, self).run()

            @handler
            async def approve(self, secret: str) -> None:
                with suppress(TerminalError):  # it has been approved before
                    await self.approval.resolve(secret)

        return {"object": Thing, "workflow": Flow}


def program_for(setup: s.Setup, release: Release) -> Program:
    """Returns the program of a release. Building one is slow, so programs are cached."""
    return _build(
        msgspec.structs.replace(setup, has_hook=False, awaits_expiry=False, late_host_leaves_at=0),
        release,
    )


@cache
def _build(setup: s.Setup, release: Release) -> Program:
    count = len(declared)
    try:
        return Program(setup, release)
    finally:
        del declared[count:]  # otherwise, `App()` in other tests would serve these services
