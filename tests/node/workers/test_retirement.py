"""Versions of programs that nothing needs go after a day."""

from perdure.node.registry.model import Deployment, Registry
from perdure.node.registry.versions import PROGRAM, VERSION
from perdure.node.workers.retirement import VERSION_KEPT_MS, find_unserving, retire_versions

DAY_MS = VERSION_KEPT_MS
BEGIN_MS = 1_000


def deployment(id: str, *, is_program: bool = True) -> Deployment:
    return Deployment(
        id=id,
        uri=f"http://{id}.shop.connected.invalid/" if is_program else f"http://{id}:9080/",
        http_version="HTTP/2.0",
        is_bidirectional=True,
        protocol_version_min=5,
        protocol_version_max=7,
        created_at_ms=1,
        services={},
        metadata={PROGRAM: "shop", VERSION: id} if is_program else {},
    )


OLD, FORMER, NEW = (deployment(id) for id in ("old", "former", "new"))
BY_HAND = deployment("by-hand", is_program=False)
REGISTRY = Registry({each.id: each for each in (OLD, FORMER, NEW, BY_HAND)}, {"Shop": "new"})


def test_only_versions_that_serve_nothing_go_and_after_a_whole_day() -> None:
    assert find_unserving(REGISTRY) == {"old", "former"}
    marked = retire_versions(REGISTRY, {"former"}, BEGIN_MS)
    assert marked.deployments.keys() == REGISTRY.deployments.keys()
    assert retire_versions(marked, {"former"}, BEGIN_MS + DAY_MS - 1) is marked
    left = retire_versions(marked, {"former"}, BEGIN_MS + DAY_MS)
    assert left.deployments.keys() == {"former", "new", "by-hand"}
    assert left.latest == REGISTRY.latest


def test_a_version_that_is_needed_again_begins_its_day_anew() -> None:
    marked = retire_versions(REGISTRY, set(), BEGIN_MS)
    came_back = retire_versions(marked, {"old", "former"}, BEGIN_MS + DAY_MS)
    assert came_back == REGISTRY
    assert retire_versions(came_back, set(), BEGIN_MS + 2 * DAY_MS).deployments["old"]


def test_a_clock_that_was_set_back_removes_nothing() -> None:
    marked = retire_versions(REGISTRY, set(), BEGIN_MS + 9 * DAY_MS)
    assert retire_versions(marked, set(), BEGIN_MS) is marked
