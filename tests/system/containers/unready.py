"""Cuts pods off from the cluster, and checks what operators can do while they are unready."""

import json
import re

from tests.support.polling import wait_for
from tests.system.containers import nodes
from tests.system.containers.kubernetes import cut_off, get, kubectl
from tests.system.containers.lab import LOGS, output, run, say
from tests.system.containers.nodes import perdure, wait_updated

_SECONDS = 300


def run_unready() -> None:
    """Rolls out updates with two of three pods unready. Only a new pod can reconnect."""
    say("cutting off two pods")
    (key,) = re.findall(r"pdk_\w{20,}", perdure("auth", "create", "viewer", "--role=viewer"))
    _make_unready("perdure-1", "perdure-2")
    _read_status("perdure-1", key)
    _try_scaling_down()
    say("updating while two pods are unready")
    kubectl("rollout", "restart", "statefulset/perdure")
    _wait_for_recovery()
    say("updating while the two pods that Kubernetes would replace last are unready")
    _make_unready("perdure-0", "perdure-1")
    kubectl("rollout", "restart", "statefulset/perdure")
    kubectl("delete", "pod", "perdure-0", "perdure-1")
    _wait_for_recovery()


def _wait_for_recovery() -> None:
    wait_updated()
    response = nodes.ingress().call("Shop", "greet", "Ada")
    assert response.status == 200, response


def _make_unready(*pods: str) -> None:
    for pod in pods:
        cut_off(pod)
    kubectl("wait", "pod", *pods, "--for=condition=Ready=false", f"--timeout={_SECONDS}s")
    for pod in pods:  # The liveness probe must still succeed.
        address = get("pod", pod)["status"]["podIP"]
        run("curl", "--fail", "--silent", "--noproxy", "*", f"http://{address}:5122/health")


def _read_status(pod: str, key: str) -> None:
    """Reads the status inside an unready pod, and through the name that its peers use for it."""
    status = output("kubectl", "exec", pod, "--", "perdure", "cluster", "status")
    assert status.startswith("cluster "), status
    listed = run(
        *("kubectl", "exec", "perdure-0", "--", "env", f"PERDURE_AUTH_TOKEN={key}"),
        *("perdure", "nodes", "list", "--json", f"--admin-url=http://{pod}.perdure-nodes:9070"),
    )
    assert len(json.loads(listed)["nodes"]) >= len(nodes.NODES), listed


def _try_scaling_down() -> None:
    say("scaling down while the last pod is unready, but not drained")
    kubectl("scale", "statefulset/perdure", "--replicas=2")
    # Kubernetes rate-limits the events of a StatefulSet, and the earlier updates caused many.
    log = LOGS / "kube-controller-manager.log"
    wait_for(lambda: "nodes remove perdure-2 --drain" in log.read_text(), what="a refused deletion")
    assert "deletionTimestamp" not in get("pod", "perdure-2")["metadata"]
    kubectl("scale", "statefulset/perdure", "--replicas=3")
