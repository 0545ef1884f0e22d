"""Which version of a program gets new calls, and which one continues what another has begun."""

import pytest
from msgspec.structs import replace
from tests.node.registry.builders import make_service

from perdure.node.registry.model import Deployment, Options, Registry
from perdure.node.registry.versions import (
    PROGRAM,
    VERSION,
    Presence,
    Succession,
    find_successor,
    find_version,
    succession_of,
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


def _with_latest(metadata: dict[str, str]) -> Registry:
    latest = replace(_version(3), metadata=metadata)
    return replace(REGISTRY, deployments={**REGISTRY.deployments, "v3": latest})


@pytest.mark.parametrize(
    ("connected", "incompatible", "successor"),
    [("v3", "", "v3"), ("v2 v3", "", "v3"), ("v2 v3", "v3", "v2"), ("v1 v3", "", None)],
)
def test_invocations_follow_their_service_to_another_program(
    connected: str, incompatible: str, successor: str | None
) -> None:
    registry, presence = _with_latest({PROGRAM: "store"}), _presence(connected, "")
    (handler,) = registry.service("A").handlers
    assert find_successor(registry, "v1", "A", handler, presence, [incompatible]) == successor


def test_invocations_never_move_to_or_from_an_address() -> None:
    registry = _with_latest({})
    (handler,) = registry.service("A").handlers
    assert find_successor(registry, "v1", "A", handler, _presence("v3", ""), ()) is None
    assert find_successor(registry, "v3", "A", handler, _presence("v1", ""), ()) is None
    assert [succession_of(registry, id, "A", handler) for id in (None, "v1", "v3", "v4")] == [
        Succession.FOLLOWS,
        Succession.FOLLOWS,
        Succession.STAYS,
        Succession.REMOVED,
    ]
