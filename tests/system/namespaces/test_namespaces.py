"""How the compose file and the Dockerfile are read, and faults of the network.

``make chaos`` runs the whole cluster, and needs root.
"""

import random
from pathlib import Path

import pytest
from tests.system.namespaces.compose import (
    COMPOSE,
    Image,
    Mount,
    Service,
    Unsupported,
    read_image,
    read_services,
)
from tests.system.namespaces.links import Links, between_zones, both_ways, one_way
from tests.system.namespaces.machine import IMAGES

from perdure.node.config.resolution import resolve

NODES = ("node-1", "node-2", "node-3")


@pytest.fixture(scope="module")
def services() -> dict[str, Service]:
    return read_services(known_images=IMAGES)


def test_read_node_services(services: dict[str, Service]) -> None:
    for number, name in enumerate(NODES, 1):
        node = services[name]
        assert node.is_built
        assert node.command == ("perdure", "server")
        assert node.user == 10_001
        assert node.environment["PERDURE_NODE_NAME"] == name
        assert node.environment["PERDURE_BASE_DIR"] == "/var/lib/perdure"
        assert node.ports == ((8080 + number, 8080), (9070 + number, 9070))
        assert node.health[0] == "python"
        assert node.after == ("store",)
        secret = str(COMPOSE.parent / "cluster.secret")
        assert node.mounts == (
            Mount(name, "/var/lib/perdure"),
            Mount(secret, "/run/secrets/cluster", is_read_only=True),
        )


def test_nodes_use_object_store_of_compose_file(services: dict[str, Service]) -> None:
    store = services["store"]
    for name in NODES:
        environment = dict(services[name].environment)
        snapshots = resolve(None, environment, {}).config.snapshots
        assert snapshots.endpoint_url == "http://store:8333/"
        assert snapshots.destination is not None
        bucket = snapshots.destination.partition("://")[2].partition("/")[0]
        assert f"-bucket={bucket}" in store.command
        for key in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            assert environment[key] == store.environment[key]
    assert store.command[0] == "weed"
    assert store.health[:2] == ("sh", "-c")


def test_read_sample_service(services: dict[str, Service]) -> None:
    greeter = services["greeter"]
    assert greeter.command[:2] == ("sh", "-c")
    assert greeter.environment == {"PORT": "9080", "HOST": "0.0.0.0"}
    (examples,) = greeter.mounts
    assert Path(examples.source, "python/greeter.py").exists()
    assert (examples.target, examples.is_read_only) == ("/service/examples", True)
    assert greeter.stop_signal == "SIGINT"


UNSUPPORTED = {
    "an unknown key": "image: python, privileged: true",
    "an image without a replacement": "image: postgres:17",
    "an unknown volume": 'image: python, volumes: ["data:/data"]',
    "a mount with options": 'image: python, volumes: ["./a:/a:z"]',
    "a range of ports": 'image: python, ports: ["127.0.0.1:8000-8010:8000"]',
    "a port that other machines reach": 'image: python, ports: ["8000:8000"]',
    "a health check that isn't a command": 'image: python, healthcheck: { test: ["NONE"] }',
}


@pytest.mark.parametrize("name", UNSUPPORTED)
def test_unsupported_option_is_rejected(tmp_path: Path, name: str) -> None:
    path = tmp_path / "compose.yaml"
    path.write_text(f"services:\n  one: {{ {UNSUPPORTED[name]} }}\n")
    with pytest.raises(Unsupported):
        read_services(path, {"python": Image()})


def test_read_last_stage_of_dockerfile(tmp_path: Path) -> None:
    path = tmp_path / "Dockerfile"
    path.write_text('FROM a AS b\nENV X=1\nFROM c\nENV Y=2 \\\n    Z=3\nUSER 7\nCMD ["go"]\n')
    assert read_image(path) == Image(command=("go",), environment={"Y": "2", "Z": "3"}, user=7)
    path.write_text("FROM a\nONBUILD RUN true\n")
    with pytest.raises(Unsupported):
        read_image(path)


# --- Links ----------------------------------------------------------------------------------------


@pytest.fixture
def links() -> Links:
    return Links(random.Random(1))


def test_links_have_no_delay_by_default(links: Links) -> None:
    assert links.transit_seconds("a", "b") == 0.0


def test_cut_has_direction(links: Links) -> None:
    links.set_cut(one_way(["a"], ["b", "c"]))
    assert [links.transit_seconds("a", to) for to in "bc"] == [None, None]
    assert [links.transit_seconds(source, "a") for source in "bc"] == [0.0, 0.0]
    links.set_cut(both_ways(["a"], ["b"]))
    assert links.transit_seconds("b", "a") is None
    links.heal()
    assert links.transit_seconds("a", "b") == 0.0


def test_loss_drops_share_of_frames(links: Links) -> None:
    links.set_loss(both_ways(["a"], ["b"]), 0.2)
    lost = sum(links.transit_seconds("b", "a") is None for _ in range(10_000))
    assert 1_800 < lost < 2_200
    assert links.transit_seconds("b", "c") == 0.0


def test_delay_applies_to_delivered_frames(links: Links) -> None:
    links.set_delay(one_way(["a"], ["b"]), 0.05)
    assert links.transit_seconds("a", "b") == 0.05
    assert links.transit_seconds("b", "a") == 0.0
    links.set_cut(one_way(["a"], ["b"]))
    assert links.transit_seconds("a", "b") is None


def test_latency_between_zones_outlasts_faults(links: Links) -> None:
    links.set_latency(between_zones({"a1": "a", "a2": "a", "b1": "b"}), 0.25)
    links.set_delay(one_way(["a1"], ["b1"]), 0.5)
    assert links.transit_seconds("a1", "b1") == 0.75
    links.heal()
    assert links.transit_seconds("a1", "b1") == links.transit_seconds("b1", "a2") == 0.25
    assert links.transit_seconds("a1", "a2") == 0.0


def test_no_container_has_link_to_itself() -> None:
    assert one_way(["a", "b"], ["a", "b"]) == [("a", "b"), ("b", "a")]
    assert both_ways(["a"], ["a", "b"]) == [("a", "b"), ("b", "a")]
