"""Does on a real Kubernetes what docs/kubernetes.md says, under calls."""

import shutil
from pathlib import Path

import pytest
from tests.compatibility.conformance.http_client import CallOptions
from tests.support.polling import wait_for
from tests.system.containers import nodes, pods
from tests.system.containers.charted import build_readme_image, run_chart
from tests.system.containers.components import run_components
from tests.system.containers.engine import DOCKER
from tests.system.containers.images import STORE
from tests.system.containers.kubernetes import (
    ZONE,
    apply,
    get,
    kill_container,
    kubectl,
    load_images,
    signal_container,
)
from tests.system.containers.lab import LOGS, output, run, say
from tests.system.containers.nodes import Manifests, perdure, status, wait_updated
from tests.system.containers.policies import run_policies
from tests.system.containers.programs import build_images, run_programs
from tests.system.containers.unready import run_unready
from tools.repository import ROOT

from perdure import __version__

_IMAGE = "registry.example.com/perdure"
_SECONDS = 300


def run_kubernetes(folder: Path) -> None:
    """Does with manifests and chart what the manual describes, and checks the calls meanwhile."""
    _make_images(folder)
    try:
        manifests = _start(folder)
        _install_second(manifests)
        _delete_pod()
        _kill()
        _upgrade(manifests)
        _read_stream()
        nodes.copy_metadata("copy")
        _change_number(manifests)
        _replace_volume()
        _restore(manifests)
        run_programs(manifests)
        run_unready()
        run_components(manifests, folder)
        run_policies()
        run_chart(folder)
    except BaseException:
        _keep_logs(folder)
        raise


def _make_images(folder: Path) -> None:
    DOCKER.build("perdure")
    say("building images with services and programs")
    names = (f"{_IMAGE}:{__version__}", f"{_IMAGE}:next")
    for name in names:
        run("docker", "tag", "perdure", name)
    DOCKER.build_from(pods.SERVICE, pods.SERVICE_DOCKERFILE, ROOT)
    program = folder / "program"
    program.mkdir()
    programs = [*build_images(program), build_readme_image()]
    say("copying the images to Kubernetes")
    load_images(*names, *programs, pods.SERVICE, STORE)


def _start(folder: Path) -> Manifests:
    say("starting three nodes")
    apply(pods.store(), pods.service("store", 8333))
    greeter = pods.deployment("greeter", pods.SERVICE, readinessProbe={"tcpSocket": {"port": 9080}})
    apply(greeter, pods.service("greeter", 9080))
    manifests = Manifests(folder)
    manifests.create()
    nodes.open_ingress()
    nodes.give_key("metadata-backup", "own")
    run("kubectl", "--namespace=default", "rollout", "status", "deployment/greeter")
    assert ZONE in status(), status()
    perdure("deployments", "register", "http://greeter.default:9080")
    return manifests


def _install_second(manifests: Manifests) -> None:
    say("installing the manifests in a second namespace")
    manifests.install_copy("staging")
    for namespace in ("perdure", "staging"):
        account = f"--as=system:serviceaccount:{namespace}:perdure"
        kubectl("auth", "can-i", "get", "nodes", account)


def _delete_pod() -> None:
    say("deleting a pod")
    with nodes.calls():
        kubectl("delete", "pod", "perdure-1")
        wait_updated()


def _kill() -> None:
    say("killing a node")
    with nodes.calls(repeat=True):
        before = _restarts("perdure-2")
        kill_container("perdure-2")
        wait_for(lambda: _restarts("perdure-2") > before, what="a new container", timeout=_SECONDS)
        wait_updated()


def _restarts(pod: str) -> int:
    return int(get("pod", pod)["status"]["containerStatuses"][0]["restartCount"])


def _upgrade(manifests: Manifests) -> None:
    say("starting an upgrade while a node is frozen")
    signal_container("perdure-0", "SIGSTOP")
    kubectl("wait", "pod/perdure-0", "--for=condition=Ready=false", f"--timeout={_SECONDS}s")
    manifests.use_image(_IMAGE, "next")
    wait_for(_is_update_paused, what="a refused deletion", timeout=_SECONDS)
    assert "deletionTimestamp" not in get("pod", "perdure-2")["metadata"]
    signal_container("perdure-0", "SIGCONT")
    say("upgrading node by node")
    with nodes.calls():
        wait_updated()


def _is_update_paused() -> bool:
    return "the update waits" in output("kubectl", "get", "events")


def _read_stream() -> None:
    say("reading a stream that a service in a pod writes")
    ingress = nodes.ingress()
    invocation = ingress.send("Writer", "count", 100).json()["invocationId"]
    written = ingress.attach(invocation)
    assert written.status == 200, written
    stream = ingress.get(f"/perdure/streams/{invocation}")
    assert (stream.status, stream.json()) == (200, list(range(100))), stream


def _change_number(manifests: Manifests) -> None:
    say("adding a fourth node")
    with nodes.calls():
        manifests.use_nodes(4)
        wait_updated()
        assert "perdure-3" in status(), status()
    say("scaling down without removing it")
    advice = "perdure nodes remove perdure-3 --drain"
    with pytest.raises(RuntimeError, match=advice):
        manifests.use_nodes(3)
    with pytest.raises(RuntimeError, match=advice):
        kubectl("scale", "statefulset/perdure", "--replicas=3")
    say("removing it")
    with nodes.calls():
        perdure("nodes", "remove", "perdure-3", "--drain", "--yes")
        manifests.use_nodes(3)
        kubectl("delete", "pvc", "data-perdure-3", f"--timeout={_SECONDS}s")
        wait_updated()
        assert "perdure-3" not in status(), status()


def _replace_volume() -> None:
    say("replacing a lost volume")
    before = _call_once("before-replacement")
    with nodes.calls(repeat=True):
        kubectl("delete", "pvc", "data-perdure-1", "--wait=false")
        kubectl("delete", "pod", "perdure-1")
        perdure("nodes", "replace", "perdure-1", "--yes")
        wait_updated()
    assert len(nodes.voters()) == len(nodes.NODES), status()
    assert _call_once("before-replacement") == before


def _restore(manifests: Manifests) -> None:
    say("restoring the cluster, after the loss of all volumes")
    before = _call_once("before-restore")
    perdure("snapshots", "create")
    kubectl("delete", "statefulset", "perdure", "--cascade=foreground")
    kubectl("delete", "pvc", *(f"data-{name}" for name in nodes.NODES))
    manifests.use_setting("PERDURE_CLUSTER__RESTORE_FROM", "s3://my-bucket/perdure")
    wait_updated()
    assert _call_once("before-restore") == before
    with nodes.calls():
        perdure("snapshots", "create")


def _call_once(key: str) -> str | None:
    """Returns the id of the invocation with this idempotency key, which is new if it was lost."""
    response = nodes.ingress().call("Greeter", "greet", "Ada", CallOptions(idempotency_key=key))
    assert response.status == 200, response
    return response.invocation_id


def _keep_logs(folder: Path) -> None:
    """Keeps what all pods have logged, and what Kubernetes reports about them."""
    shutil.copytree(LOGS, folder / "logs", dirs_exist_ok=True)
    (folder / "events").write_text(output("kubectl", "get", "events", "--all-namespaces"))
    (folder / "pods").write_text(output("kubectl", "describe", "pods", "--all-namespaces"))
    say(f"the logs of the pods are in {folder}")
