"""Network policies on Kubernetes: the admin port is open for pods with a label only."""

import subprocess

from tests.support.polling import wait_for
from tests.system.containers import nodes
from tests.system.containers.kubernetes import start_policies
from tests.system.containers.lab import say

_CONNECT = "import socket; socket.create_connection(('{}', {}), 5)"


def run_policies() -> None:
    """Lets Kubernetes apply the policies of the manifests, and checks which ports pods reach."""
    say("applying network policies")
    assert _is_reached("perdure-admin.perdure", 9070), "without policies, the port is closed"
    start_policies()
    wait_for(lambda: not _is_reached("perdure-admin.perdure", 9070), what="a closed port")
    assert _is_reached("perdure.perdure", 8080), "the policies refuse calls"
    nodes.copy_metadata("copy-with-policies")  # its pod has the label


def _is_reached(host: str, port: int) -> bool:
    """Returns whether the service's pod, in another namespace, can connect to a port."""
    command = ("kubectl", "--namespace=default", "exec", "deployment/greeter", "--")
    connect = ("python", "-c", _CONNECT.format(host, port))
    return subprocess.run([*command, *connect], capture_output=True).returncode == 0
