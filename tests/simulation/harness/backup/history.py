"""Every state that the node has been in, against which restores are judged."""

from dataclasses import dataclass, field
from typing import NamedTuple

from tests.simulation.harness.node.simulated_node import Violation

from perdure.node.snapshots.formats.snapshot_format import SavedRegisters


class State(NamedTuple):
    """What a backup has to capture. Each restore begins a history with a new fingerprint."""

    fingerprint: str
    lsns: tuple[int, ...]
    registers: SavedRegisters


@dataclass
class History:
    """The node's states in order. A *moment* is an index into ``states`` and ``times``."""

    states: list[State] = field(default_factory=list)
    times: list[float] = field(default_factory=list)
    # The moment at which each request was acknowledged, unless a restore has lost it.
    acknowledged: dict[str, int] = field(default_factory=dict)

    @property
    def present(self) -> int:
        return len(self.states) - 1

    def add(self, state: State, time: float) -> None:
        if self.states[-1:] != [state]:
            self.states.append(state)
            self.times.append(time)

    def acknowledge(self, request: str) -> None:
        self.acknowledged[request] = self.present

    def rewind(self, moment: int) -> None:
        self.acknowledged = {name: at for name, at in self.acknowledged.items() if at <= moment}

    def locate(self, restored: State) -> int:
        """Returns the last moment that a restored state includes."""
        own = [(n, s) for n, s in enumerate(self.states) if s.fingerprint == restored.fingerprint]
        tables = [n for n, state in own if state.lsns == restored.lsns]
        require(tables, "one-moment", f"the node never was at the LSNs {restored.lsns}")
        inherited = _inherited(restored)
        registers = [n for n, state in own if _inherited(state) == inherited]
        is_current = registers and registers[-1] >= tables[0]
        require(is_current, "one-moment", "the registers are older than the tables")
        return min(tables[-1], registers[-1])


def require(condition: object, invariant: str, message: str) -> None:
    if not condition:
        raise Violation(f"{invariant}: {message}")


def _inherited(state: State) -> SavedRegisters:
    """Returns the registers without the one that the first restore adds."""
    registry, others = state.registers
    return registry, {key: value for key, value in others.items() if key != "installation"}
