"""Faults that are never repaired, and that spare a healthy majority of the nodes.

Every broken link has at least one end outside that majority, and only nodes outside it fail.
"""

import random
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from itertools import permutations, product

ZONE_KINDS = ("zones", "zones-one-way", "zones-flapping")
KINDS = (
    *("two-way", "one-way", "rejecting", "flapping", "several", "several-flapping"),
    *ZONE_KINDS,
    *("isolated", "failed-node", "restart"),
)

# These lie on both sides of the timeouts for heartbeats and sessions.
_DOWN_SECONDS = (0.4, 1.2, 2.5, 3.8, 4.5, 7.0)
_UP_SECONDS = (0.05, 0.3, 1.0, 2.5, 5.0)

Link = tuple[str, str]  # the source and the target of packets


@dataclass(frozen=True, slots=True)
class Outage:
    """Links that break together."""

    links: tuple[Link, ...]
    # How many seconds the links are down and then up, if they flap.
    cycle: tuple[float, float] | None = None
    # Connections are reset and refused, as by a firewall, instead of losing their packets.
    is_rejecting: bool = False

    def __str__(self) -> str:
        links = ", ".join(f"{source} > {target}" for source, target in self.links)
        cycle = " ({} s down, {} s up)".format(*self.cycle) if self.cycle else ""
        return f"{'rejected' if self.is_rejecting else 'dropped'} {links}{cycle}"


def draw_outages(
    dice: random.Random, kind: str, zones: Mapping[str, str], healthy: Collection[str]
) -> list[Outage]:
    """Draws the broken links for a kind of fault.

    Args:
        zones: The zone of every host.
        healthy: The hosts that must still reach each other. For ``ZONE_KINDS``, these are the hosts
            of all zones but one.
    """
    victim = dice.choice([host for host in zones if host not in healthy])
    others = [host for host in zones if host != victim]
    near, far = [victim], [dice.choice(others)]
    if kind in ZONE_KINDS:
        other_zone = zones[dice.choice(sorted(healthy))]
        near = [host for host in zones if zones[host] == zones[victim]]
        far = [host for host in zones if zones[host] == other_zone]
    elif kind == "isolated":
        far = others
    outward, inward = tuple(product(near, far)), tuple(product(far, near))
    match kind:
        case "two-way" | "zones" | "rejecting" | "restart":
            outages = [Outage(outward + inward, is_rejecting=kind == "rejecting")]
        case "one-way" | "zones-one-way":
            outages = [Outage(dice.choice((outward, inward)))]
        case "flapping" | "zones-flapping" | "isolated":
            outages = [Outage(dice.choice((outward, inward, outward + inward)))]
        case _:
            links = [link for link in permutations(zones, 2) if not set(link) <= set(healthy)]
            count = dice.randint(2, len(links) * 3 // 4)
            outages = [Outage((link,)) for link in sorted(dice.sample(links, count))]
    if kind.endswith("flapping"):
        return [
            replace(outage, cycle=(dice.choice(_DOWN_SECONDS), dice.choice(_UP_SECONDS)))
            for outage in outages
        ]
    return outages


def find_stranded(
    outages: list[Outage], hosts: Collection[str], healthy: Collection[str]
) -> list[str]:
    """Returns the hosts that no path of intact links connects to the healthy ones."""
    broken = [set(link) for outage in outages for link in outage.links]
    reached = set(healthy)
    for _ in hosts:
        reached |= {host for host, via in product(hosts, reached) if {host, via} not in broken}
    return [host for host in hosts if host not in reached]
