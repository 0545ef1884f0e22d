"""Writes outbox rows with random options, as ``Outbox`` does, and checks that each takes effect."""

import random
from datetime import UTC, datetime
from typing import NamedTuple

from tests.node.sources.memory_outbox import MemoryOutbox
from tests.simulation.harness.cluster.simulated_cluster import SimulatedCluster
from tests.simulation.harness.environment.ports import SimClock
from tests.simulation.harness.node.simulated_node import DAY_MS

from perdure import Client, Service
from perdure.engine.tables.invocations import Spec
from perdure.sdk.outbox.rows import Row, make_row

NUMBER, TENANT = "x-send-number", "x-perdure-context-tenant"


@Service("Worker", elsewhere=True).handler
async def go(program: list) -> list: ...


class Send(NamedTuple):
    options: dict
    sent_at_ms: int
    row: Row
    is_endless: bool


class Sends:
    """Each send must start one invocation, even if its key lets it be inserted twice."""

    def __init__(self, cluster: SimulatedCluster, outbox: MemoryOutbox, seed: int) -> None:
        self.cluster, self.outbox, self.ledger = cluster, outbox, cluster.work.ledger
        self.dice = random.Random(f"sends {seed}")
        self.sends: list[Send] = []
        self.duplicates: list[Row] = []

    def add(self) -> None:
        """Inserts a new send, and perhaps the duplicates of earlier ones."""
        number, now_ms = str(len(self.sends)), SimClock(self.cluster.loop).now_ms()
        options = self._draw_options(number)
        # A unique key only holds while its invocation is unfinished. Without a delay, an endless
        # invocation would count towards the subscription's limit forever.
        is_endless = "unique" in options and "delay" in options
        program = [["sleep", DAY_MS]] if is_endless else [["run"]]
        now = datetime.fromtimestamp(now_ms / 1000, UTC)
        row = make_row(Client().using(**options), go, (program,), {}, now)
        self.sends.append(Send(options, now_ms, row, is_endless))
        self.outbox.insert(*row)
        if is_endless or "idempotency_key" in options:
            self.duplicates.append(row)
        if self.dice.random() < 0.3:
            self.insert_duplicates()

    def insert_duplicates(self) -> None:
        while self.duplicates:
            self.outbox.insert(*self.duplicates.pop())

    def started(self) -> dict[bytes, int]:
        """Returns the number of the send behind each invocation that has started."""
        starts = self.ledger.starts.items()
        return {id: int(headers[NUMBER]) for id, (_, headers) in starts if NUMBER in headers}

    def have_run(self) -> bool:
        numbers = {
            number
            for id, number in self.started().items()
            if id in self.ledger.outputs or self.sends[number].is_endless
        }
        return len(numbers) == len(self.sends)

    def check(self) -> None:
        assert sorted(self.started().values()) == [*range(len(self.sends))], "a send ran twice"
        for id, number in self.started().items():
            options, sent_at_ms, *_ = self.sends[number]
            spec, (started_at_ms, headers) = self._find_spec(id), self.ledger.starts[id]
            due_ms = sent_at_ms + options.get("delay", 0) * 1000
            assert started_at_ms >= due_ms, f"send {number} started early"
            actual = {
                "delay": spec.execute_at_ms and (spec.execute_at_ms - sent_at_ms) / 1000,
                "idempotency_key": spec.idempotency_key,
                "scope": spec.flow and spec.flow.scope,
                "limit_key": spec.flow and spec.flow.limit_key,
                "unique": spec.unique and str(number),  # only a digest is stored
                "deadline": spec.deadline_ms and (spec.deadline_ms - due_ms) / 1000,
                "labels": dict(spec.labels),
                "headers": {name: headers[name] for name in (NUMBER, TENANT) if name in headers},
            }
            actual = {name: value for name, value in actual.items() if value}
            assert actual == options, f"a send with {options} ran with {actual}"

    def _draw_options(self, number: str) -> dict:
        choices = (
            {"delay": self.dice.choice((0.125, 3))},
            {"idempotency_key": number},
            {"scope": self.dice.choice(("acme", "globex")), "limit_key": "mail"},
            {"unique": number},
            {"deadline": 3600},
            {"labels": {"send": number}},
            {"headers": {NUMBER: number, TENANT: f"tenant-{number}"}},
        )
        options = {"headers": {NUMBER: number}}
        for choice in choices:
            if self.dice.random() < 0.5:
                options |= choice
        return options

    def _find_spec(self, id: bytes) -> Spec:
        partitions = [each for life in self.cluster.lives() for each in life.host.partitions]
        rows = (each.processor.store.invocations.get(id) for each in partitions)
        return next(row.spec for row in rows if row is not None)
