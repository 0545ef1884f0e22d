"""Container engines: this machine's Docker, or Docker or Podman in the lab."""

import os
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from tests.support.polling import WaitTimeout, wait_for
from tests.system.containers.lab import FOLDER, GROUP, LOGS, Missing, run, say, start
from tests.system.containers.packages import PROGRAMS, install_conda
from tools.repository import ROOT

_NO_PROXY_LISTENS = "http://127.0.0.1:9"
_PODMAN = {
    "CONTAINERS_CONF": f"""\
[containers]
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "runc"
[network]
network_backend = "netavark"
network_config_dir = "{FOLDER}/podman/networks"
""",
    "CONTAINERS_REGISTRIES_CONF": """\
[[registry]]
location = "docker.io"
blocked = true
""",
    "CONTAINERS_STORAGE_CONF": f"""\
[storage]
driver = "overlay"
graphroot = "{FOLDER}/podman/storage"
runroot = "/run/containers"
""",
}
"""Podman's settings, by the variables that name their files. The lab has no systemd."""
_CHECK_HEALTH = """\
while sleep 2; do
    podman ps --quiet | xargs --no-run-if-empty --max-args 1 podman healthcheck run
done
"""


@dataclass(frozen=True, slots=True)
class Engine:
    """A container engine."""

    client: str
    """The command for images and containers."""
    compose: str
    """The command that runs compose files."""
    options: tuple[str, ...] = ()
    """Options of this command."""
    updates: bool = True
    """Whether its ``up`` replaces containers with an older image, and can wait for their health."""

    def is_running(self) -> bool:
        """Returns whether the engine runs on this machine, and can run compose files."""
        if shutil.which(self.client) is None:
            return False
        commands = ([self.client, "version"], [*self.compose.split(), "version"])
        return all(subprocess.run(each, capture_output=True).returncode == 0 for each in commands)

    def has_image(self, name: str) -> bool:
        command = [self.client, "image", "inspect", name]
        return subprocess.run(command, capture_output=True).returncode == 0

    def build(self, tag: str, source: Path = ROOT) -> None:
        """Builds the image of perdure as the manual says."""
        say(f"building the image {tag}")
        run(self.client, "build", "--file", source / "deploy/Dockerfile", "--tag", tag, source)

    def build_from(self, tag: str, dockerfile: str, folder: Path) -> None:
        """Builds an image from the text of a Dockerfile, and a folder with other files."""
        command = [self.client, "build", "--tag", tag, "--file", "-", str(folder)]
        done = subprocess.run(command, input=dockerfile, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr

    def build_release(self, tag: str, commit: str) -> Path:
        """Builds the image of an earlier commit, and returns a folder with its files."""
        source = FOLDER / commit
        if not source.exists():
            source.mkdir(parents=True)
            archive = FOLDER / f"{commit}.tar"
            run("git", "-C", ROOT, "archive", "--output", archive, commit)
            run("tar", "--extract", "--file", archive, "--directory", source)
            archive.unlink()
        self.build(tag, source)
        return source


DOCKER = Engine("docker", "docker compose")
PODMAN = Engine(
    "podman",
    "podman-compose",
    options=(f"--podman-run-args=--cgroup-parent=/{GROUP}",),
    updates=False,
)


def start_docker() -> None:
    """Starts Docker in the lab.

    Raises:
        Missing: it doesn't start.
    """
    install_conda("docker", "docker-buildx", "docker-compose")
    plugins = FOLDER / "docker-client" / "cli-plugins"
    plugins.mkdir(parents=True, exist_ok=True)
    for name in ("docker-buildx", "docker-compose"):
        (plugins / name).unlink(missing_ok=True)
        (plugins / name).symlink_to(PROGRAMS / "docker" / "bin" / name)
    os.environ |= {"DOCKER_CONFIG": str(plugins.parent), "DOCKER_BUILDKIT": "1"}
    options = [f"--data-root={FOLDER / 'docker'}", f"--cgroup-parent=/{GROUP}", "--mtu=1400"]
    # An image that is missing is a mistake of the tests, so the engine asks no registry for it.
    proxy = {"HTTP_PROXY": _NO_PROXY_LISTENS, "HTTPS_PROXY": _NO_PROXY_LISTENS}
    start("dockerd", "dockerd", *options, environment=proxy)
    try:
        wait_for(DOCKER.is_running, what="Docker")
    except WaitTimeout as error:
        log = (LOGS / "dockerd.log").read_text().splitlines()
        raise Missing(f"Docker doesn't start on this machine: {log[-1]}") from error


def prepare_podman() -> None:
    """Lets Podman keep all that it makes in the lab, and do without systemd."""
    folder = FOLDER / "podman"
    folder.mkdir(exist_ok=True)
    for variable, text in _PODMAN.items():
        (folder / variable).write_text(text)
        os.environ[variable] = str(folder / variable)
    os.environ |= {"BUILDAH_FORMAT": "docker", "BUILDAH_ISOLATION": "chroot"}
    start("health", "sh", "-c", _CHECK_HEALTH)
