"""What a node has acknowledged, and the check that all of it is still there exactly once."""

import zlib
from collections import Counter
from dataclasses import dataclass, field

from tests.system.process.ledger import Line, check_steps

BOOKS = ("b0", "b1", "b2", "b3")
AT_MOST_ONCE_STEP = 2


class Violation(AssertionError):
    """Something that was acknowledged is lost, changed or repeated, or its node doesn't start."""


@dataclass(slots=True)
class Contents:
    """Either what has been acknowledged, or what a node returns after a cut."""

    # The result of each order, or None if the order was only sent.
    orders: dict[str, list[str] | None] = field(default_factory=dict)
    entries: list[str] = field(default_factory=list)
    box_checksums: dict[str, int] = field(default_factory=dict)
    # The names of API keys and the IDs of deployments.
    metadata: set[str] = field(default_factory=set)


def book_of(name: str) -> str:
    """Returns the key of the book that has the entry for a name."""
    return BOOKS[zlib.crc32(name.encode()) % len(BOOKS)]


def find_violations(acknowledged: Contents, found: Contents, ledger: list[Line]) -> list[str]:
    """Compares a node's contents with its acknowledgements, and checks the steps that ran.

    A request that wasn't acknowledged may or may not have taken effect, but never twice.
    """
    violations = []
    for name, result in acknowledged.orders.items():
        if name not in found.orders:
            violations.append(f"order {name} is lost")
        elif result not in (None, found.orders[name]):
            violations.append(f"order {name} returned {result}, and now {found.orders[name]}")
    entries = Counter(found.entries)
    violations += [f"entry {name} is lost" for name in acknowledged.entries if not entries[name]]
    violations += [f"entry {name} is repeated" for name, count in entries.items() if count > 1]
    violations += [
        f"box {name} has changed"
        for name, checksum in acknowledged.box_checksums.items()
        if found.box_checksums.get(name) != checksum
    ]
    violations += [f"{name} is lost" for name in sorted(acknowledged.metadata - found.metadata)]
    runs = Counter(line.operation_id for line in ledger if line.kind == "ran")
    violations += [
        f"the at-most-once step of {name} ran {count} times"
        for (name, index), count in runs.items()
        if index == AT_MOST_ONCE_STEP and count > 1
    ]
    return violations + check_steps(ledger).violations
