"""Which version of a program gets new calls, and which one continues what another has begun."""

import pytest
from tests.node.registry.builders import make_service

from perdure.node.registry.model import Deployment, Options, Registry
from perdure.node.registry.versions import (
    PROGRAM,
    VERSION,
    Presence,
    find_successor,
    find_version,
)


def _version(number: int) -> Deployment:
    service, _ = make_service(Options(), Options())
    return Deployment(
        id=f"v{number}",
        uri=f"http://v{number}.shop.connected.invalid/",
        http_version="HTTP/2.0",
        is_bidirectional=True,
        protocol_version_min=5,
        protocol_version_max=7,
        created_at_ms=number,
        services={"A": service},
        metadata={PROGRAM: "shop", VERSION: str(number)},
    )


REGISTRY = Registry(
    deployments={f"v{number}": _version(number) for number in (1, 2, 3)}, latest={"A": "v3"}
)


def _presence(connected: str, reserve: str, returning: str = "") -> Presence:
    found = Presence()
    for hosts, names in (
        (found.connected, connected),
        (found.reserve, reserve),
        (found.returning, returning),
    ):
        hosts.update(f"{name}.shop.connected.invalid" for name in names.split())
    return found


@pytest.mark.parametrize(
    ("connected", "reserve", "chosen"),
    [
        ("v1 v3", "", "v3"),
        ("v1 v2", "", "v2"),
        ("v1", "v2 v3", "v1"),  # a node keeps to its own processes during a rolling update
        ("", "v1 v2", "v2"),  # and lives on those of others if it has none
        ("", "", "v3"),
    ],
)
def test_new_calls_go_to_the_newest_version_of_own_processes(
    connected: str, reserve: str, chosen: str
) -> None:
    assert find_version(REGISTRY, "A", _presence(connected, reserve)) == chosen


@pytest.mark.parametrize(
    ("connected", "reserve", "returning", "successor"),
    [
        ("v1 v3", "", "", None),
        ("v3", "v1", "", None),  # another node still has its version
        ("v3", "", "v1", None),
        ("v2", "v3", "", "v2"),
        ("", "v3", "", "v3"),
        ("", "", "", None),
    ],
)
def test_what_a_version_has_begun_stays_with_it_while_any_node_has_it(
    connected: str, reserve: str, returning: str, successor: str | None
) -> None:
    presence = _presence(connected, reserve, returning)
    (handler,) = REGISTRY.deployments["v1"].services["A"].handlers
    assert find_successor(REGISTRY, "v1", "A", handler, presence, ()) == successor
