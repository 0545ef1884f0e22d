"""Installs the Helm chart as the manual says, and upgrades and scales it under calls."""

import json
import secrets

from tests.containers import nodes
from tests.containers.kubernetes import STORAGE_CLASS, kubectl
from tests.containers.lab import run, say
from tests.containers.nodes import wait_updated
from tests.containers.pods import STORE_KEYS, STORE_SETTINGS
from tests.containers.programs import IMAGE, finish_purchase
from tests.support.polling import wait_for
from tools.repository import ROOT

_CHART = (*("perdure", ROOT / "deploy" / "chart"), "--namespace", "perdure")
_WAITING = 20  # invocations that must survive the scale-down
_VOTERS_SECONDS = 400  # a cluster waits two minutes before it adds voters


def run_chart() -> None:
    """Replaces the nodes of the manifests by those of the chart, and upgrades them."""
    say("installing the Helm chart")
    kubectl("delete", "namespace", "perdure")
    values = {
        "image.repository": IMAGE,
        "image.tag": "1",
        "ingress.host": "perdure.example.com",
        "oneMachine": "true",
        "resources.requests.cpu": "100m",
        "secrets.cluster": secrets.token_hex(),
        "snapshots.destination": "s3://my-bucket/chart",
        "storage.class": STORAGE_CLASS,
        "storage.size": "1Gi",
        "zonesFromNodes": "true",
    }
    values |= {f"settings.{name}": value for name, value in STORE_SETTINGS.items()}
    values |= {f"secrets.credentials.{name}": value for name, value in STORE_KEYS.items()}
    options = [word for pair in values.items() for word in ("--set", "=".join(pair))]
    run("helm", "install", *_CHART, "--create-namespace", *options)
    wait_updated()
    say("upgrading it")
    with nodes.calls("Shop"):
        _upgrade("image.tag=2")
    say("adding a second engine process to each pod")
    with nodes.calls("Shop"):
        _upgrade("engineProcesses=2")
        assert "perdure-2-p2" in nodes.status(), nodes.status()
    say("adding two nodes")
    with nodes.calls("Shop"):
        _upgrade("replicas=5")
        wait_for(
            lambda: len(nodes.voters()) == 5,
            what="five voters",
            timeout=_VOTERS_SECONDS,
            interval=5,
        )
        wait_updated()
    _scale_down()


def _scale_down() -> None:
    say("scaling down from five nodes to three")
    ingress = nodes.ingress()
    waiting = [ingress.send("Shop", "buy").json()["invocationId"] for _ in range(_WAITING)]
    with nodes.calls("Shop"):
        _upgrade("replicas=3")
        # A claim is deleted only once its pod is gone.
        kubectl("delete", "pvc", "data-perdure-3", "data-perdure-4", "--timeout=300s")
    members = json.loads(nodes.perdure("nodes", "list", "--json"))["nodes"]
    assert {member.get("host", member["name"]) for member in members} == set(nodes.NODES), members
    assert sorted(nodes.voters()) == list(nodes.NODES), nodes.status()
    for invocation in waiting:
        assert finish_purchase(ingress, invocation) == [2, 2]


def _upgrade(change: str) -> None:
    run("helm", "upgrade", *_CHART, "--timeout=10m", "--reset-then-reuse-values", "--set", change)
    wait_updated()
