"""Where nodes run: in zones with latency between them, or on loopback addresses.

A node's name is its zone followed by a number, such as ``b2``.
"""

import os
from collections.abc import Sequence
from itertools import count

from tests.system.namespaces.links import Link, between_zones, both_ways
from tests.system.namespaces.machine import Network
from tests.system.namespaces.switch import GATEWAY, NETWORK, enter

ZONES = "abc"
_subnets = count(1)


def node_names(size: int) -> list[str]:
    """Returns a1, b1, c1, a2 and so on."""
    return [f"{ZONES[number % len(ZONES)]}{number // len(ZONES) + 1}" for number in range(size)]


class Loopback:
    """Nodes without zones, each on its own loopback address."""

    def __init__(self, size: int) -> None:
        subnet = next(_subnets)
        self.addresses = {name: f"127.0.{subnet}.{n}" for n, name in enumerate(node_names(size), 1)}

    def wrap(self, node: str, command: Sequence[str]) -> list[str]:
        return list(command)


class Zones:
    """Nodes in three zones, each in its own network namespace without outside access.

    Until ``close``, this thread and those that it starts are in the gateway's namespace. From
    there, clients reach every node without latency or loss.
    """

    def __init__(self, size: int) -> None:
        self.addresses = {name: f"{NETWORK}.{n}" for n, name in enumerate(node_names(size), 11)}
        self._crossing = between_zones({name: name[0] for name in self.addresses})
        self._network = Network({**self.addresses, GATEWAY: f"{NETWORK}.1"}, [], seed=0)
        self._home_fd = os.open("/proc/self/ns/net", os.O_RDONLY)
        with open(self._network.namespaces[GATEWAY]) as gateway:
            enter(gateway.fileno())

    def wrap(self, node: str, command: Sequence[str]) -> list[str]:
        """Returns a command that runs ``command`` in the node's namespace."""
        return ["nsenter", f"--net={self._network.namespaces[node]}", "--", *command]

    def set_round_trip(self, milliseconds: float, zone: str = "") -> None:
        """Sets the round-trip time between all zones, or between one zone and the others."""
        links = self._links_of(zone) if zone else self._crossing
        self._network.set_latency(links, milliseconds / 2 / 1000)

    def lose(self, share: float) -> None:
        self._network.lose(self._crossing, share)

    def cut_off(self, zone: str) -> None:
        self._network.cut(self._links_of(zone))

    def heal(self) -> None:
        self._network.heal()

    def count_bytes(self) -> int:
        """Returns the bytes that have crossed zones so far, including IP and TCP headers."""
        return self._network.count_bytes(self._crossing)

    def close(self) -> None:
        enter(self._home_fd)
        os.close(self._home_fd)
        self._network.close()

    def _links_of(self, zone: str) -> list[Link]:
        inside = [name for name in self.addresses if name[0] == zone]
        return both_ways(inside, [name for name in self.addresses if name not in inside])
