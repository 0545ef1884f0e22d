"""``restate kafka-clusters`` and ``restate subscriptions``, of Restate's own command line tool."""

import re
import socket
from pathlib import Path

import pytest
from tests.compatibility.conformance.command_line import CommandLine
from tests.compatibility.conformance.conftest import Deploy
from tests.compatibility.conformance.scripted_endpoint import manifest, service
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services_client import unique_name

pytestmark = pytest.mark.slow


def test_kafka_clusters_and_subscriptions(server: Server, deploy: Deploy, tmp_path: Path) -> None:
    """From creation to removal. The broker is a port of this test, which never answers."""
    cli, name, handler = (
        CommandLine(server, tmp_path),
        unique_name("kafka").lower(),
        unique_name("S"),
    )
    deploy(manifest([service(handler, "go")]), {})
    sink = f"service://{handler}/go"
    with socket.create_server(("127.0.0.1", 0)) as broker:
        brokers = f"bootstrap.servers=127.0.0.1:{broker.getsockname()[1]}"
        cli.run("kafka-clusters", "create", name, brokers, "sasl.password=secret")
        shown = cli.run("kafka-clusters", "describe", name).text
        assert "***" in shown
        assert "secret" not in shown
        cli.run("kafka-clusters", "patch", name, "--unset", "sasl.password", "--set", "client.id=a")
        created = cli.run("subscriptions", "create", f"kafka://{name}/t", sink, "group.id=g")
        found = re.search(r"sub_\w+", created.text)
        assert found is not None
        assert found[0] in cli.run("subscriptions", "list").text
        assert sink in cli.run("subscriptions", "describe", found[0]).text
        cli.run_failing("kafka-clusters", "delete", name)
        cli.run("subscriptions", "delete", found[0])
        cli.run("kafka-clusters", "delete", name)
        cli.run_failing("kafka-clusters", "describe", name)
