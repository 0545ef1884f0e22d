"""Adds the components ``monitoring`` and ``tls``, and does what their operators would do."""

import json
import sys
from pathlib import Path

import yaml
from tests.system.containers import nodes
from tests.system.containers.kubernetes import get, kubectl
from tests.system.containers.lab import run, say
from tests.system.containers.nodes import Manifests, wait_updated
from tools.repository import ROOT

_CERTIFICATE = ROOT / "deploy" / "kubernetes" / "components" / "tls" / "certificate.yaml"
_SCHEMAS = {
    "github.com/cert-manager/cert-manager@v1.21.3": "deploy/crds/cert-manager.io_*.yaml",
    "github.com/prometheus-operator/prometheus-operator@v0.92.1": (
        "example/prometheus-operator-crd/*_podmonitors.yaml"
    ),
}
"""The schemas of the operators' resources, in their Go modules."""


def run_components(manifests: Manifests, folder: Path) -> None:
    """Adds both components under calls, and uses the ports with TLS."""
    say("adding the components monitoring and tls")
    _add_schemas()
    authority = _make_certificate(folder / "tls")
    with nodes.calls("Shop"):
        manifests.use_components("monitoring", "tls")
        wait_updated()
    _use_ports(authority)


def _use_ports(authority: Path) -> None:
    """Connects with TLS as clients, the copies of metadata and Prometheus do."""
    say("using the ports with TLS")
    service = get("service", "perdure")["spec"]["clusterIP"]
    _read(authority, "perdure.perdure", service, 8080, "/restate/health")
    nodes.copy_metadata("copy-with-tls")
    monitor = get("podmonitor", "perdure")["spec"]
    (endpoint,) = monitor["podMetricsEndpoints"]
    assert endpoint["scheme"] == "https", endpoint
    pod = get("pod", "perdure-0")
    (port,) = [
        each["containerPort"]
        for each in pod["spec"]["containers"][0]["ports"]
        if each["name"] == endpoint["port"]
    ]
    name = endpoint["tlsConfig"]["serverName"]
    metrics = _read(authority, name, pod["status"]["podIP"], port, endpoint["path"])
    assert "perdure_partition_" in metrics, metrics[:1000]


def _add_schemas() -> None:
    """Lets Kubernetes check and store the resources of operators that don't run here."""
    for module, pattern in _SCHEMAS.items():
        folder = Path(json.loads(run("go", "mod", "download", "-json", module))["Dir"])
        for path in folder.glob(pattern):
            run("kubectl", "apply", "--server-side", "--filename", path)


def _make_certificate(folder: Path) -> Path:
    """Makes the secret that cert-manager would make, and returns the authority's certificate."""
    (names,) = [
        document["spec"]["dnsNames"]
        for document in yaml.safe_load_all(_CERTIFICATE.read_text())
        if "dnsNames" in document["spec"]
    ]
    create = ("-m", "perdure", "tls", "create", "--out", folder, "--names", ",".join(names))
    run(sys.executable, *create)
    kubectl(
        *("create", "secret", "generic", "perdure-tls"),
        f"--from-file=tls.crt={folder / 'certificate.pem'}",
        f"--from-file=tls.key={folder / 'key.pem'}",
        f"--from-file=ca.crt={folder / 'authority.pem'}",
    )
    return folder / "authority.pem"


def _read(authority: Path, name: str, address: str, port: int, path: str) -> str:
    """Returns what a port sends to a client that trusts the authority only."""
    options = ("--fail", "--silent", "--show-error", "--cacert", authority)
    target = f"{name}:{port}"
    return run("curl", *options, "--resolve", f"{target}:{address}", f"https://{target}{path}")
