"""Three nodes' reports about one program, and the judge that reads them."""

import asyncio
from collections import defaultdict
from collections.abc import Iterable

from msgspec.structs import replace

from perdure.admin.rollouts.findings import Rollout
from perdure.admin.rollouts.judge import Judge
from perdure.admin.rollouts.mixed_programs import MixedProgram
from perdure.admin.rollouts.rates import Tally
from perdure.admin.rollouts.reports import HandlerCalls, NodeCalls
from perdure.cluster.metadata.register_store import Versioned
from perdure.node.registry.model import Deployment, Registry, Service, ServiceType
from perdure.node.registry.versions import PROGRAM, VERSION

BUY, MINUTE_MS = "Shop/buy", 60_000
NODES = (1, 2, 3)


class Register:
    """A metadata store with one register, which counts its writes."""

    def __init__(self) -> None:
        self.stored: Versioned | None = None
        self.writes = 0

    async def get(self, key: str) -> Versioned | None:
        return self.stored

    async def cas(self, key: str, expected: int | None, value: bytes) -> Versioned:
        assert expected == (self.writes or None)
        self.writes += 1
        self.stored = Versioned(self.writes, value)
        return self.stored


class Site:
    """Each method changes something, and then runs one round. A version is its deployment's ID."""

    def __init__(self, program: str = "shop") -> None:
        self.now_ms = self._started_at_ms = 10**12
        self.metadata = Register()
        self.running: dict[int, str] = {}
        self.supervisors = {*NODES}
        self._program, self._registry = program, Registry()
        self._judge = Judge(self.metadata)
        self._totals = defaultdict(Tally)

    @property
    def rollouts(self) -> list[Rollout]:
        return self._judge.verdicts.rollouts

    @property
    def current(self) -> Rollout:
        return self.rollouts[0]

    @property
    def failing(self) -> list[str]:
        return [each.handler for rollout in self.rollouts for each in rollout.failing]

    @property
    def mixed(self) -> tuple[MixedProgram, ...]:
        return self._judge.mixed

    def deploy(self, version: str, nodes: Iterable[int] = NODES) -> None:
        services = {"Shop": Service("Shop", ServiceType.SERVICE, {})}
        metadata = {PROGRAM: self._program, VERSION: version} if self._program else {}
        new = Deployment(version, "", "", True, 5, 5, self.now_ms, services, metadata=metadata)
        self._registry = Registry({version: new} | self._registry.deployments, {"Shop": version})
        self.running |= dict.fromkeys(nodes, version)
        self.calls()

    def withdraw(self, version: str, is_withdrawn: bool = True) -> None:
        deployments = self._registry.deployments
        deployments[version] = replace(deployments[version], is_withdrawn=is_withdrawn)

    def calls(self, good: int = 0, bad: int = 0, handler: str = BUY, node: int = 1) -> None:
        self._totals[node, self.running[node], handler] += Tally(bad, good + bad)
        self.now_ms += 2_000
        asyncio.run(self._round())

    async def _round(self) -> None:
        await self._judge.load()
        reports = [*map(self._report, NODES)]
        self._judge.update(self._registry, reports, self.now_ms, is_complete=True)
        await self._judge.save(self.now_ms)

    def replace_judge(self) -> None:
        self._judge = Judge(self.metadata)
        self.calls()

    def restart(self) -> None:
        """Kills and restarts all nodes."""
        self._totals.clear()
        self._started_at_ms = self.now_ms + 1
        self.replace_judge()

    def _report(self, node: int) -> NodeCalls:
        return NodeCalls(
            node=node,
            name=f"node-{node}",
            own=[self.running[node]] if node in self.supervisors else [],
            started_at_ms=self._started_at_ms,
            routed=[self.running[node]],
            serving=[self.running[node]],
            handlers=[
                HandlerCalls(*key[1:], e) for key, e in self._totals.items() if key[0] == node
            ],
        )
