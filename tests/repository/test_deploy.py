"""Checks the image, the compose file and the dashboard in ``deploy/``."""

import ast
import os
import re
import socket
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml
from tests.support.container_image import DEPLOY, PORTS, config_of
from tests.system.containers.recipe import read_recipe
from tests.system.namespaces.compose import read_image
from tools.repository import PACKAGES, ROOT

from perdure.core.limits import ENGINE_STOP_MS
from perdure.node.config.model import Config
from perdure.server.engine_processes.config import process_configs

# Extras of programs that serve handlers; `server` includes what a node needs of them.
FOR_SERVICES = {
    *("django", "encryption", "fast", "google-adk", "identity"),
    *("langchain", "langgraph", "openai-agents", "pydantic-ai"),
}


def composed_services() -> dict[str, dict[str, Any]]:
    services: dict[str, dict[str, Any]] = yaml.safe_load((DEPLOY / "compose.yaml").read_text())[
        "services"
    ]
    return services


def test_image_exposes_all_ports() -> None:
    (exposed,) = re.findall(r"^EXPOSE (.*)$", (DEPLOY / "Dockerfile").read_text(), re.MULTILINE)
    assert {int(port) for port in exposed.split()} == PORTS


def test_image_installs_the_init_that_it_starts() -> None:
    text = (DEPLOY / "Dockerfile").read_text()
    (init,) = re.findall(r'^ENTRYPOINT \["([^"]+)".*"--", "perdure"\]$', text, re.MULTILINE)
    assert re.findall(rf"pip (\w+) .* {init}\b", text) == ["wheel", "install"]


def test_dockerignore_lists_all_sources() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    files = ["pyproject.toml", "setup.py", project["readme"], *project["license-files"]]
    files += ["constraints.txt", "CHANGELOG.md"]
    files += ["docs/*.md", "docs/errors", "docs/python"]  # the manual that nodes serve
    ignored, *others = [
        line
        for line in (DEPLOY / "Dockerfile.dockerignore").read_text().splitlines()
        if not line.startswith("#")
    ]
    assert ignored == "*"
    assert sorted(line[1:] for line in others if line[0] == "!") == sorted(
        ["src", *PACKAGES, *files]
    )


def test_image_has_all_extras_of_nodes() -> None:
    """Users can't install missing packages in the image, so it has those of all settings."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    installed = re.findall(r"\[(server[^]]*)\]", (DEPLOY / "Dockerfile").read_text())
    assert len(installed) == 2
    for extras in installed:
        assert set(extras.split(",")) == project["optional-dependencies"].keys() - FOR_SERVICES


def test_compose_file_works_with_docker_and_podman() -> None:
    services = composed_services()
    # Docker with containerd fails if two services build the same image at once.
    built = [item["image"] for item in services.values() if "build" in item]
    assert built == ["perdure"]
    # Podman needs the registry in an image's name, except for well-known images.
    for image in {item["image"] for item in services.values()} - {*built, "python:3.13-slim"}:
        assert "." in image.partition("/")[0], f"{image} names no registry"
    # The podman-compose of Debian 12 breaks the arguments of other health checks.
    checks = [item["healthcheck"]["test"] for item in services.values() if "healthcheck" in item]
    assert {check[0] for check in checks} == {"CMD-SHELL"}


def test_composed_nodes_form_one_cluster() -> None:
    services = composed_services()
    nodes = {name: item for name, item in services.items() if name.startswith("node-")}
    assert len(nodes) == 3
    configs = [config_of(node["environment"]) for node in nodes.values()]
    assert [config.node_name for config in configs] == list(nodes)
    assert len({config.cluster.members for config in configs}) == 1
    assert [f"{name}:5123" for name in nodes] == [at for _, at in configs[0].cluster.members]
    assert all(config.cluster.secret_file is not None for config in configs)
    assert all(config.cluster.bind_address.listen_host == "" for config in configs)
    urls = [config.ingress.advertised_address for config in configs]
    assert urls == [f"http://{name}:8080/" for name in nodes]  # services get it for streams


def test_composed_nodes_keep_the_program_of_their_image() -> None:
    """A command or a mount would replace the program of a user who has built their own image."""
    for name, item in composed_services().items():
        if name.startswith("node-"):
            assert "command" not in item
            assert item["volumes"] == [f"{name}:/var/lib/perdure"]


def test_compose_recipe_runs_the_shop_of_the_readme() -> None:
    folder = ROOT / read_recipe().folder
    # The base loader accepts Compose's own tags.
    program = yaml.load((folder / "compose.yaml").read_text(), yaml.BaseLoader)["x-program"]
    source, target, _ = program["volumes"][0].split(":")
    file = folder / source / Path(program["command"].split()[-1]).relative_to(target)
    mounted = ast.parse(file.read_text())
    del mounted.body[0]  # the docstring
    shown = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)[1]
    assert ast.unparse(mounted) == ast.unparse(ast.parse(shown))


def test_composed_nodes_can_run_several_engine_processes(tmp_path: Path) -> None:
    text = (DEPLOY / "compose.yaml").read_text().replace("# PERDURE_ENGINE", "PERDURE_ENGINE")
    environment = yaml.safe_load(text)["services"]["node-2"]["environment"]
    config = config_of({**environment, "PERDURE_BASE_DIR": str(tmp_path)})
    last = process_configs(config, config.engine_processes)[-1]
    assert (last.node_name, last.cluster.advertised_address) == ("node-2-p4", "node-2:5153")


def test_image_listens_on_ipv4_and_ipv6() -> None:
    config = config_of({})
    for address in (config.bind_address, config.ingress.bind_address, config.admin.bind_address):
        assert address.listen_host == ""


@pytest.mark.parametrize("is_ready", [True, False])
def test_health_check_of_image_asks_all_ports(is_ready: bool) -> None:
    """The next documented command uses the admin port. Docker passes its proxy to containers."""
    text, asked = read_image(DEPLOY / "Dockerfile").health[-1], list[bytes]()
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(60)
        config = Config()
        for address in (
            config.ingress.bind_address,
            config.admin.bind_address,
            config.bind_address,
        ):
            text, count = re.subn(rf"\b{address.port}\b", str(server.getsockname()[1]), text)
            assert count == 1
        proxy = dict.fromkeys(("HTTP_PROXY", "http_proxy"), "http://127.0.0.1:1")
        with subprocess.Popen([sys.executable, "-c", text], env={**os.environ, **proxy}) as check:
            last = b"200 OK" if is_ready else b"503 Service Unavailable"
            for status in (b"200 OK", b"200 OK", last):
                connection, _ = server.accept()
                with connection:
                    asked.append(connection.recv(1000).partition(b" HTTP/")[0])
                    connection.sendall(b"HTTP/1.1 %b\r\ncontent-length: 0\r\n\r\n" % status)
    assert asked == [b"GET /restate/health", b"GET /health", b"GET /ready"]
    assert check.returncode == (0 if is_ready else 1)


def test_nodes_have_time_to_hand_over() -> None:
    """The hand-over comes after the running requests, which may take all of the time-out."""
    needed = (Config().shutdown_timeout_ms + ENGINE_STOP_MS) / 1000
    for name, item in composed_services().items():
        if name.startswith("node-"):
            (period,) = re.findall(r"^(\d+)m$", item["stop_grace_period"])
            assert int(period) * 60 >= needed


def test_systemd_leaves_the_workers_to_the_node() -> None:
    lines = (DEPLOY / "systemd" / "perdure.service").read_text().splitlines()
    assert {"KillMode=mixed", "OOMPolicy=continue"} <= set(lines)
    # systemd resolves WorkingDirectory, so only a full path can name a link to the release.
    assert any(re.fullmatch(r"ExecStart=\S+ server /\S+", line) for line in lines)
    assert any(line.startswith("ExecReload=") and "perdure reload" in line for line in lines)
