"""What the tests on Kubernetes run beside the nodes: a service, and an object store."""

from typing import Any

from tests.system.containers.images import STORE
from tests.system.containers.kubernetes import Manifest

SERVICE = "registry.example.com/service:1"
SERVICE_DOCKERFILE = """\
FROM perdure
USER root
RUN pip install --quiet restate-sdk hypercorn
WORKDIR /service
COPY examples examples
COPY tests/system/containers/service.py .
ENV PORT=9080 HOST=0.0.0.0
ENTRYPOINT ["python", "service.py"]
"""
STORE_KEYS = {"AWS_ACCESS_KEY_ID": "perdure", "AWS_SECRET_ACCESS_KEY": "only-for-this-test"}
STORE_SETTINGS = {
    "PERDURE_SNAPSHOTS__REGION": "us-east-1",
    "PERDURE_SNAPSHOTS__ENDPOINT_URL": "http://store.default:8333",
    "PERDURE_SNAPSHOTS__PATH_STYLE": "true",
}


def deployment(name: str, image: str, **container: Any) -> Manifest:
    """Returns a Deployment of one pod in the namespace ``default``."""
    labels = {"app": name}
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {
                "metadata": {"labels": labels},
                "spec": {"containers": [{"name": name, "image": image, **container}]},
            },
        },
    }


def service(name: str, port: int) -> Manifest:
    """Returns a Service for the pod of a Deployment."""
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"selector": {"app": name}, "ports": [{"port": port}]},
    }


def store() -> Manifest:
    """Returns an object store with the empty bucket ``my-bucket``."""
    options = ("-dir=/tmp", "-bucket=my-bucket", "-ip=127.0.0.1", "-ip.bind=0.0.0.0")
    unused = ("-master.telemetry=false", "-admin.ui=false", "-webdav=false")
    return deployment(
        "store",
        STORE,
        args=["mini", *options, *unused, "-s3.port.iceberg=0"],
        env=[{"name": name, "value": value} for name, value in STORE_KEYS.items()],
    )
