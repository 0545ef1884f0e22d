"""Installs the Helm chart as the manual says, then upgrades, scales and restores it."""

import json
import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from tests.storage.azurite import azure_environment, azurite_server, make_azure_container
from tests.storage.gcs_imitation import gcs_environment, gcs_imitation, make_gcs_bucket
from tests.support.polling import wait_for
from tests.system.containers import nodes
from tests.system.containers.kubernetes import (
    STORAGE_CLASS,
    get,
    kubectl,
    reserve_machine,
    share_with_pods,
)
from tests.system.containers.lab import output, run, say
from tests.system.containers.nodes import perdure, wait_updated
from tests.system.containers.pods import STORE_KEYS, STORE_SETTINGS
from tests.system.containers.programs import IMAGE, IMAGE_WITHOUT_COMMAND, finish_purchase
from tests.system.containers.recipe import read_commands
from tests.system.process.previous_release import PREVIOUS_RELEASE, RELEASE_COMMITS
from tools.repository import ROOT

_CHART = ROOT / "deploy" / "chart"
_PROGRAM = "/app/shop.py"
_WORKERS = "deployment/perdure-workers"
_BUILD = "docker build"
_FIT_LAB = "--set=oneMachine=true,resources.requests.cpu=100m,resources.requests.memory=256Mi"
_WAITING = 20  # invocations that must survive a scale-down or a restore
_RESTORE_FROM = "settings.PERDURE_CLUSTER__RESTORE_FROM"
_POOL = "durable"
_PASSWORD = "only-for-this-test"
_FROM_SECRET = {"valueFrom": {"secretKeyRef": {"name": "shop-database", "key": "password"}}}
_POD_VALUES = {
    "nodeSelector": {"pool": _POOL},
    "tolerations": [{"key": "pool", "value": _POOL, "effect": "NoSchedule"}],
    "podLabels": {"team": "shop"},
    "extraVolumes": [{"name": "scratch", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "scratch", "mountPath": "/scratch"}],
}


def build_readme_image() -> str:
    """Builds the shop's image with the README's commands, and returns its name."""
    for line in read_commands("helm"):
        if _BUILD in line:
            _shell(line.replace(" --push", ""))  # the lab has no registry
    return f"{IMAGE}:v1"


def run_chart(folder: Path) -> None:
    """Replaces the nodes of the manifests by those of the chart, and upgrades them."""
    _follow_readme()
    _upgrade_previous_chart(folder)
    reserve_machine(_POOL)
    _install_with_workers()
    _update_workers()
    _restore()
    _move_program_to_nodes()
    _scale_up()
    _refuse_scale_down()
    _scale_down()
    with gcs_imitation() as url:
        _reinstall_from(make_gcs_bucket(url).url, gcs_environment(share_with_pods(url)))
    with azurite_server(folder / "azurite") as url:
        _reinstall_from(make_azure_container(url).url, azure_environment(share_with_pods(url)))


def _follow_readme() -> None:
    say("following the README")
    kubectl("delete", "namespace", "perdure")
    kubectl("create", "namespace", "perdure")
    install, call, add_node = (line for line in read_commands("helm") if _BUILD not in line)
    notes = _shell(f"{install} {_FIT_LAB}")
    assert "This release has no backup" in notes, notes
    assert "payment 1, 9 left" in _shell(call)
    _shell(add_node)
    kubectl("rollout", "status", "statefulset/perdure", "--timeout=300s")
    _check_members(4)
    assert "payment 1, 8 left" in _shell(call)


def _shell(line: str) -> str:
    say(f"  {line}")
    return run("env", f"--chdir={ROOT}", "sh", "-c", line)


def _upgrade_previous_chart(folder: Path) -> None:
    say(f"installing the Helm chart of {PREVIOUS_RELEASE}, and adding a node with kubectl")
    archive = folder / "deploy.tar"
    commit = RELEASE_COMMITS[PREVIOUS_RELEASE]
    run("git", "-C", ROOT, "archive", "--output", archive, commit, "deploy")
    run("tar", "--extract", "--file", archive, "--directory", folder)
    _install(folder / "deploy" / "chart", _use_s3(), f"image.repository={IMAGE}")
    kubectl("scale", "statefulset/perdure", "--replicas=4")
    nodes.open_ingress()  # The image is this release's.
    say("upgrading the chart and the image")
    with nodes.calls("Shop"):
        _upgrade("image.tag=2")
    _check_members(4)
    perdure("nodes", "list", "--admin-url=http://perdure-0.perdure-nodes:9070")  # still open


def _install_with_workers() -> None:
    say("installing the Helm chart with separate workers, on a tainted machine")
    workers = {**_POD_VALUES, "program": _PROGRAM, "env": {"DATABASE_PASSWORD": _FROM_SECRET}}
    values = {**_use_s3(), **_POD_VALUES, "workers": workers}
    notes = _install(_CHART, values, f"image.repository={IMAGE_WITHOUT_COMMAND}")
    assert "WARNING" not in notes, notes
    kubectl("create", "secret", "generic", "shop-database", f"--from-literal=password={_PASSWORD}")
    say("running the commands in its notes")
    commands = [line for line in notes.splitlines() if line.startswith("  ")]
    script = "\n".join(line for line in commands if "port-forward" not in line)
    assert "Shop" in run("sh", "-ec", script)
    nodes.open_ingress()
    assert _read_variable("DATABASE_PASSWORD") == _PASSWORD
    pods = get("pods", "--selector=team=shop")["items"]
    assert len(pods) == len(nodes.NODES) + 1, pods
    for pod in pods:
        kubectl("exec", pod["metadata"]["name"], "--", "touch", "/scratch/file")


def _read_variable(name: str) -> str:
    return run("kubectl", "exec", _list_workers()[-1], "--", "printenv", name).strip()


def _update_workers() -> None:
    before = get("statefulset", "perdure")["status"]["updateRevision"]
    (invocation,) = _start_purchases(1)
    with nodes.calls("Shop"):
        say("giving the workers a wrong API key")
        _upgrade("workers.env.PERDURE_AUTH_TOKEN=mistyped")
        wait_for(_has_unready_worker, what="a failed readiness probe", timeout=120)
        status = get(_WORKERS)["status"]
        assert (status["replicas"], status["readyReplicas"]) == (2, 1), status
        say("rolling back, and updating the workers")
        run("helm", "rollback", "perdure", "--namespace=perdure")
        variables = [
            {"name": "PASSWORD", **_FROM_SECRET},
            {"name": "DATABASE_URL", "value": "postgres://shop:$(PASSWORD)@db"},
        ]
        as_list = f"--set-json=workers.env={json.dumps(variables)}"
        _upgrade("workers.image.tag=2", "workers.replicas=2", options=(as_list,))
        kubectl("rollout", "status", _WORKERS, "--timeout=300s")
        wait_for(lambda: len(_list_workers()) == 2, what="the old workers' exit", timeout=120)
    assert finish_purchase(nodes.ingress(), invocation) == [1, 2]
    assert _read_variable("DATABASE_URL") == f"postgres://shop:{_PASSWORD}@db"
    assert get("statefulset", "perdure")["status"]["updateRevision"] == before


def _has_unready_worker() -> bool:
    events = output("kubectl", "get", "events").splitlines()
    newest = _list_workers()[-1]
    return any(newest in line and "statuscode: 503" in line for line in events)


def _list_workers() -> list[str]:
    """Returns the names of the workers' pods, oldest first."""
    label, order = "app.kubernetes.io/name=perdure-workers", ".metadata.creationTimestamp"
    pods = get("pods", f"--selector={label}", f"--sort-by={order}")["items"]
    return [pod["metadata"]["name"] for pod in pods]


def _restore() -> None:
    say("restoring the release, after the loss of all volumes")
    waiting = _start_purchases(_WAITING)
    perdure("snapshots", "create")
    values = json.loads(run("helm", "get", "values", "perdure", "--output=json"))
    kubectl("delete", "statefulset", "perdure", "--cascade=foreground")
    kubectl("delete", "pvc", *(f"data-{name}" for name in nodes.NODES))
    _upgrade(f"{_RESTORE_FROM}={values['snapshots']['destination']}")
    # The workers have kept running, and reconnect with the API key from the backup.
    _finish_purchases(waiting, [2, 2])
    perdure("snapshots", "create")


def _reinstall_from(destination: str, credentials: Mapping[str, str]) -> None:
    say(f"backing up to {destination}, and restoring it in a new installation")
    values = {**_POD_VALUES, **_use_store(destination, credentials)}
    _install(_CHART, values, f"image.repository={IMAGE}")
    nodes.open_ingress()
    waiting = _start_purchases(_WAITING)
    perdure("snapshots", "create")
    _install(_CHART, values, f"image.repository={IMAGE}", f"{_RESTORE_FROM}={destination}")
    wait_updated()
    _finish_purchases(waiting, [1, 1])
    perdure("snapshots", "create")


def _move_program_to_nodes() -> None:
    with nodes.calls("Shop"):
        say("adding a node with kubectl")
        kubectl("scale", "statefulset/perdure", "--replicas=4")
        wait_updated()
        say("upgrading the image, with the program and a second engine process in each pod")
        _upgrade("image.tag=2", f"program={_PROGRAM}", "engineProcesses=2")
        _upgrade("workers.replicas=0")
        wait_for(lambda: not _list_workers(), what="the workers' exit", timeout=120)
    assert "perdure-2-p2" in nodes.status(), nodes.status()
    _check_members(4)


def _scale_up() -> None:
    say("adding a fifth node, and a third copy of the log")
    with nodes.calls("Shop"):
        _upgrade("replicas=5", options=("--force-conflicts",))  # kubectl owns the count
        perdure("cluster", "copies", "--log=3", "--yes")
        wait_updated()
    assert len(nodes.voters()) == 5, nodes.status()


def _refuse_scale_down() -> None:
    say("scaling down without an API key")
    with pytest.raises(RuntimeError, match="needs an API key"):
        _upgrade("replicas=3")
    nodes.give_key("scale-down", "own", "look")
    say("scaling down without lowering the number of copies")
    with pytest.raises(RuntimeError, match="perdure-scale-down"):
        _upgrade("replicas=3")
    log = output("kubectl", "logs", "job/perdure-scale-down")
    assert "perdure cluster copies --log 2" in log, log
    _check_members(5)


def _scale_down() -> None:
    say("scaling down from five nodes to three")
    waiting = _start_purchases(_WAITING)
    with nodes.calls("Shop"):
        perdure("cluster", "copies", "--log=2", "--yes")
        _upgrade("replicas=3")
        # A claim is deleted only once its pod is gone.
        kubectl("delete", "pvc", "data-perdure-3", "data-perdure-4", "--timeout=300s")
    _check_members(3)
    assert sorted(nodes.voters()) == list(nodes.NODES), nodes.status()
    _finish_purchases(waiting, [2, 2])


def _start_purchases(count: int) -> list[str]:
    ingress = nodes.ingress()
    return [ingress.send("Shop", "buy").json()["invocationId"] for _ in range(count)]


def _finish_purchases(invocations: list[str], versions: list[int]) -> None:
    ingress = nodes.ingress()
    for invocation in invocations:
        assert finish_purchase(ingress, invocation) == versions


def _check_members(count: int) -> None:
    members = json.loads(perdure("nodes", "list", "--json"))["nodes"]
    hosts = {member.get("host", member["name"]) for member in members}
    assert hosts == {f"perdure-{number}" for number in range(count)}, members
    assert get("statefulset", "perdure")["spec"]["replicas"] == count


def _use_store(destination: str, credentials: Mapping[str, str]) -> dict[str, Any]:
    return {"snapshots": {"destination": destination}, "secrets": {"credentials": credentials}}


def _use_s3() -> dict[str, Any]:
    destination = f"s3://my-bucket/chart-{secrets.token_hex(4)}"
    return {**_use_store(destination, STORE_KEYS), "settings": STORE_SETTINGS}


def _install(chart: Path, values: Mapping[str, Any], *changes: str) -> str:
    """Installs a chart in an empty namespace, and returns Helm's output."""
    kubectl("delete", "namespace", "perdure")
    common = (
        *("image.tag=1", "ingress.host=perdure.example.com", "zonesFromNodes=true"),
        *(f"storage.class={STORAGE_CLASS}", "storage.size=1Gi"),
        f"secrets.cluster={secrets.token_hex()}",
    )
    options = [f"--set-json={name}={json.dumps(value)}" for name, value in values.items()]
    options += [f"--set={change}" for change in (*common, *changes)]
    return _helm("install", chart, "--create-namespace", _FIT_LAB, *options)


def _upgrade(*changes: str, options: tuple[str, ...] = ()) -> None:
    _helm("upgrade", _CHART, "--reset-then-reuse-values", f"--set={','.join(changes)}", *options)
    wait_updated()


def _helm(verb: str, chart: Path, *options: str) -> str:
    return run("helm", verb, "perdure", chart, "--namespace=perdure", "--timeout=10m", *options)
