"""Loads and validates the Kubernetes manifests in ``deploy/``."""

from collections.abc import Iterator
from typing import Any

import kubernetes_validate
import yaml
from tools.repository import ROOT

KUBERNETES = ROOT / "deploy" / "kubernetes"
_OTHER_APIS = ("monitoring.coreos.com/", "cert-manager.io/")  # of operators, without a schema here
Manifest = dict[str, Any]


def documents(name: str) -> list[Manifest]:
    found: list[Manifest] = list(yaml.safe_load_all((KUBERNETES / name).read_text()))
    return found


def pods(manifests: list[Manifest]) -> Iterator[Manifest]:
    """Yields the specifications of all pods that the manifests create."""
    for manifest in manifests:
        spec = manifest.get("spec", {})
        template = spec.get("jobTemplate", {}).get("spec", spec).get("template")
        if template is not None:
            yield template["spec"]


def check_manifests(manifests: list[Manifest]) -> None:
    """Checks manifests against the schemas of the API, and pods against the restricted profile."""
    version = kubernetes_validate.latest_version()
    for manifest in manifests:
        if not manifest["apiVersion"].startswith(_OTHER_APIS):
            kubernetes_validate.validate(manifest, version, strict=True)
    for pod in pods(manifests):
        assert breaches_of_restricted_profile(pod) == []


def breaches_of_restricted_profile(pod: dict[str, Any]) -> list[str]:
    """Returns what the profile "restricted" of the Pod Security Standards rejects."""
    found = [name for name in ("hostNetwork", "hostPID", "hostIPC") if pod.get(name)]
    kinds = {"configMap", "csi", "downwardAPI", "emptyDir", "ephemeral", "persistentVolumeClaim"}
    for volume in pod.get("volumes", []):
        if not volume.keys() - {"name"} <= kinds | {"projected", "secret"}:
            found.append(f"volume {volume['name']}")
    for container in [*pod.get("initContainers", []), *pod["containers"]]:
        own = container.get("securityContext", {})
        both = {**pod.get("securityContext", {}), **own}
        controls = {
            "privileged": not own.get("privileged"),
            "allowPrivilegeEscalation": own.get("allowPrivilegeEscalation") is False,
            "capabilities": own.get("capabilities", {}).get("drop") == ["ALL"]
            and set(own["capabilities"].get("add", [])) <= {"NET_BIND_SERVICE"},
            "runAsNonRoot": both.get("runAsNonRoot") is True and both.get("runAsUser") != 0,
            "seccompProfile": both.get("seccompProfile", {}).get("type")
            in ("RuntimeDefault", "Localhost"),
            "hostPort": not any("hostPort" in port for port in container.get("ports", [])),
        }
        found += [f"{container['name']}: {name}" for name, is_met in controls.items() if not is_met]
    return found
