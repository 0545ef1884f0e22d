"""The user's own program on Kubernetes: in a pod that connects to the nodes, and in the nodes."""

import re
import subprocess
from pathlib import Path

from tests.compatibility.conformance.http_client import Ingress
from tests.support.polling import wait_for
from tests.system.containers import nodes
from tests.system.containers.engine import DOCKER
from tests.system.containers.kubernetes import apply, get, kubectl
from tests.system.containers.lab import output, say
from tests.system.containers.nodes import Manifests, perdure, wait_updated
from tests.system.containers.pods import deployment

IMAGE = "registry.example.com/shop"
IMAGE_WITHOUT_COMMAND = "registry.example.com/shop-files"
_DOCKERFILES = {
    IMAGE: 'FROM perdure\nCOPY . /app\nCMD ["server", "/app/shop.py"]\n',
    IMAGE_WITHOUT_COMMAND: "FROM perdure\nCOPY . /app\n",
}
_VERSION = "VERSION = 1"
_VERSIONS = {"1": _VERSION, "2": "VERSION = 2", "broken": "import missing_module"}
"""The tags of the image, and a line of the program in it."""
_STARTED = 20


def build_images(folder: Path) -> list[str]:
    """Builds an image of each version in an empty folder, and returns their names."""
    text = Path(__file__).with_name("shop.py").read_text()
    assert _VERSION in text
    for tag, line in _VERSIONS.items():
        (folder / "shop.py").write_text(text.replace(_VERSION, line))
        for image, dockerfile in _DOCKERFILES.items():
            DOCKER.build_from(f"{image}:{tag}", dockerfile, folder)
    return [f"{image}:{tag}" for image in _DOCKERFILES for tag in _VERSIONS]


def run_programs(manifests: Manifests) -> None:
    """Runs a program in both ways that the manual has, and updates it while it works."""
    ingress = nodes.ingress()
    _connect(ingress)
    say("running the program in the nodes")
    with nodes.calls("Shop"):
        manifests.use_image(IMAGE, "1")
        wait_updated()
        kubectl("--namespace=default", "delete", "deployment/shop")
    started = [ingress.send("Shop", "buy").json()["invocationId"] for _ in range(_STARTED)]
    say("updating the program while it works")
    with nodes.calls("Shop"):
        manifests.use_image(IMAGE, "2")
        wait_updated()
        for invocation in started:
            assert finish_purchase(ingress, invocation) == [1, 2]
    _try_broken(manifests)


def finish_purchase(ingress: Ingress, invocation: str) -> list[int]:
    """Resumes an invocation of ``Shop/buy``, and returns the versions that ran its steps."""
    path = f"/perdure/invocations/{invocation}/signals/paid/resolve"
    resolved = ingress.send_json("POST", path, True)
    assert resolved.status < 300, resolved
    result = ingress.attach(invocation)
    assert result.status == 200, result
    return list(result.json())


def _connect(ingress: Ingress) -> None:
    say("running a program in a pod of its own")
    (key,) = re.findall(r"pdk_\w+", perdure("auth", "create", "shop", "--role", "service"))
    pod = deployment(
        *("shop", f"{IMAGE}:1"),
        args=[
            "run",
            "/app/shop.py",
            "--connect=http://perdure.perdure:8080",
            "--ready-address=:5122",
        ],
        readinessProbe={"httpGet": {"path": "/ready", "port": 5122}},
        env=[{"name": "PERDURE_AUTH_TOKEN", "value": key}],
    )
    apply(pod)
    kubectl("--namespace=default", "rollout", "status", "deployment/shop", "--timeout=120s")
    wait_for(lambda: ingress.call("Shop", "greet", "Ada").status == 200, what="the program serves")


def _try_broken(manifests: Manifests) -> None:
    say("updating to a program that can't be imported")
    with nodes.calls("Shop"):
        manifests.use_image(IMAGE, "broken")
        wait_for(lambda: "missing_module" in _log("perdure-2"), what="the error in the log")
        update = ("kubectl", "rollout", "status", "statefulset/perdure", "--timeout=60s")
        assert subprocess.run(update, capture_output=True).returncode != 0
        images = [get("pod", pod)["spec"]["containers"][0]["image"] for pod in nodes.NODES]
        assert images == [f"{IMAGE}:2", f"{IMAGE}:2", f"{IMAGE}:broken"], images
        say("going back")
        manifests.use_image(IMAGE, "2")
        wait_updated()


def _log(pod: str) -> str:
    return output("kubectl", "logs", pod) + output("kubectl", "logs", "--previous", pod)
