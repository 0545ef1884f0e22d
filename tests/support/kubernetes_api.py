"""Just enough of the Kubernetes API for Helm to look up a StatefulSet during a dry run."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.support.kubernetes_manifests import Manifest

_KINDS = {
    "v1": ("ConfigMap", "Secret", "Service", "ServiceAccount"),
    "admissionregistration.k8s.io/v1": (
        "ValidatingAdmissionPolicy",
        "ValidatingAdmissionPolicyBinding",
    ),
    "apps/v1": ("Deployment", "StatefulSet"),
    "batch/v1": ("Job",),
    "networking.k8s.io/v1": ("NetworkPolicy",),
    "policy/v1": ("PodDisruptionBudget",),
}


@contextmanager
def serve_stateful_set(
    manifest: Manifest, namespace: str, kubeconfig: Path, *others: Manifest
) -> Iterator[None]:
    """Serves ``manifest`` until the block ends, and writes the address to ``kubeconfig``.

    ``others`` are ConfigMaps and Secrets in the same namespace.
    """
    path = f"/apis/apps/v1/namespaces/{namespace}/statefulsets/{manifest['metadata']['name']}"
    documents = {path: manifest, **dict(_describe_api())}
    for each in others:
        name = f"{each['kind'].lower()}s/{each['metadata']['name']}"
        documents[f"/api/v1/namespaces/{namespace}/{name}"] = each

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            document = documents.get(self.path.partition("?")[0], {})
            self.send_response_only(200 if document else 404)
            self.send_header("content-type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(document).encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        cluster = {"name": "test", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}
        context = {"name": "test", "context": {"cluster": "test"}}
        settings = {"clusters": [cluster], "contexts": [context], "current-context": "test"}
        kubeconfig.write_text(json.dumps(settings))
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield
        finally:
            server.shutdown()
            thread.join()


def _describe_api() -> Iterator[tuple[str, Manifest]]:
    yield "/version", {"major": "1", "minor": "34", "gitVersion": "v1.34.0"}
    yield "/api", {"kind": "APIVersions", "versions": ["v1"]}
    groups = []
    for version, kinds in _KINDS.items():
        if group := version.rpartition("/")[0]:
            groups.append({"name": group, "versions": [{"groupVersion": version, "version": "v1"}]})
        resources = [
            {"name": f"{each.lower()}s", "kind": each, "namespaced": True} for each in kinds
        ]
        listing = {"kind": "APIResourceList", "groupVersion": version, "resources": resources}
        yield f"/apis/{version}" if group else "/api/v1", listing
    yield "/apis", {"kind": "APIGroupList", "groups": groups}
