"""The nodes on Kubernetes: their manifests, their state, and commands for them."""

import json
import re
import secrets
import shutil
from pathlib import Path
from typing import Any

import yaml
from tests.compatibility.conformance.http_client import Ingress
from tests.support.polling import wait_for
from tests.system.containers.calls import Address, Calls
from tests.system.containers.composed import is_well
from tests.system.containers.kubernetes import get, kubectl
from tests.system.containers.lab import output, run
from tests.system.containers.pods import STORE_KEYS, STORE_SETTINGS
from tools.repository import ROOT

NODES = ("perdure-0", "perdure-1", "perdure-2")
_SECONDS = 300


class Manifests:
    """A copy of ``deploy/kubernetes/example``, which this edits and applies as a user would."""

    def __init__(self, folder: Path) -> None:
        shutil.copytree(ROOT / "deploy" / "kubernetes", folder / "kubernetes")
        self._folder = folder / "kubernetes" / "production"
        shutil.copytree(self._folder.with_name("example"), self._folder)
        self._file = self._folder / "kustomization.yaml"
        self._document: dict[str, Any] = yaml.safe_load(self._file.read_text())
        self._document["components"].append("../components/one-machine")
        settings = {
            "PERDURE_SNAPSHOTS__DESTINATION": "s3://my-bucket/perdure",
            **STORE_SETTINGS,
        }
        self._document["configMapGenerator"][0]["literals"] = [
            f"{name}={value}" for name, value in settings.items()
        ]

    def create(self) -> None:
        """Creates the namespace, the secrets and the nodes."""
        kubectl("apply", "-f", self._folder / "namespace.yaml")
        kubectl("config", "set-context", "--current", "--namespace", "perdure")
        secret = ("kubectl", "create", "secret", "generic")
        run(*secret, "perdure-cluster", f"--from-literal=secret={secrets.token_hex()}")
        keys = (f"--from-literal={name}={value}" for name, value in STORE_KEYS.items())
        run(*secret, "perdure-credentials", *keys)
        self._apply()

    def use_image(self, name: str, tag: str) -> None:
        """Begins to update the nodes to another image."""
        self._document["images"][0] |= {"newName": name, "newTag": tag}
        self._apply()

    def use_nodes(self, count: int) -> None:
        """Begins to add nodes, or to stop the last one."""
        self._document["replicas"] = [{"name": "perdure", "count": count}]
        self._apply()

    def use_setting(self, name: str, value: str) -> None:
        """Begins to update the nodes with another setting."""
        self._document["configMapGenerator"][0]["literals"].append(f"{name}={value}")
        self._apply()

    def use_components(self, *names: str) -> None:
        """Begins to add components."""
        self._document["components"] += [f"../components/{name}" for name in names]
        self._apply()

    def install_copy(self, namespace: str) -> None:
        """Applies a copy of these manifests in another namespace, without starting its nodes."""
        folder = shutil.copytree(self._folder, self._folder.with_name(namespace))
        changes = {"namespace": namespace, "replicas": [{"name": "perdure", "count": 0}]}
        (folder / self._file.name).write_text(yaml.safe_dump(self._document | changes))
        kubectl("apply", "-k", folder)

    def _apply(self) -> None:
        self._file.write_text(yaml.safe_dump(self._document))
        kubectl("apply", "-k", self._folder)


def wait_updated() -> None:
    """Waits until all nodes are ready and as their manifests say, and have no problems."""
    kubectl("rollout", "status", "statefulset/perdure", f"--timeout={_SECONDS}s")
    perdure("cluster", "wait", f"--timeout={_SECONDS}s")
    wait_for(lambda: is_well(status()), what="a cluster without problems", timeout=_SECONDS)


def status() -> str:
    return output("kubectl", "exec", "perdure-0", "--", "perdure", "cluster", "status")


def voters() -> list[str]:
    """Returns the names of the metadata voters."""
    rows = json.loads(perdure("cluster", "status", "--json"))["nodes"]
    return [row["name"] for row in rows if row["metadata"] == "voter"]


def perdure(*arguments: str) -> str:
    """Runs a ``perdure`` command in the first pod, and returns its output.

    Raises:
        RuntimeError: it failed.
    """
    return run("kubectl", "exec", "perdure-0", "--", "perdure", *arguments)


def open_ingress() -> None:
    """Checks that a new installation rejects calls without a key, and then allows them."""
    wait_updated()
    assert ingress().call("Greeter", "greet", "Ada").status == 401
    perdure("auth", "open", "ingress", "--yes")


def give_key(job: str, *rights: str) -> None:
    """Creates an API key in the Secret from which a job reads it."""
    created = perdure("auth", "create", job, *(f"--right={each}" for each in rights))
    (key,) = re.findall(r"pdk_\w{20,}", created)
    run("kubectl", "create", "secret", "generic", f"perdure-{job}", f"--from-literal=token={key}")


def copy_metadata(job: str) -> None:
    """Runs the job of the component ``metadata-backup`` now."""
    kubectl("create", "job", job, "--from=cronjob/perdure-metadata-backup")
    kubectl("wait", f"job/{job}", "--for=condition=complete", f"--timeout={_SECONDS}s")


def calls(service: str = "Greeter", *, repeat: bool = False) -> Calls:
    """Returns calls at the address of the Service that clients use."""
    address = _find_address()
    return Calls("at the Service", lambda: [address], service=service, repeat=repeat)


def ingress() -> Ingress:
    host, port = _find_address()
    return Ingress(f"http://{host}:{port}")


def _find_address() -> Address:
    return get("service", "perdure")["spec"]["clusterIP"], 8080
