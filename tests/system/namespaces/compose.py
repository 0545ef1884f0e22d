"""Reads services from deploy/compose.yaml and deploy/Dockerfile.

An option that isn't supported here is an error. If it were ignored, the tests would run something
else than users do.
"""

import json
import re
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml
from tools.repository import ROOT

COMPOSE = ROOT / "deploy" / "compose.yaml"
SECRETS = "/run/secrets"
# Supported options of a service. ``pull_policy``, ``restart`` and ``stop_grace_period`` have no
# effect here.
_SERVICE_KEYS = frozenset(
    {
        *("build", "command", "depends_on", "environment", "healthcheck", "image"),
        *("ports", "pull_policy", "restart", "secrets", "stop_grace_period", "stop_signal"),
        *("volumes", "working_dir"),
    }
)
_IMAGE_WORDS = frozenset(
    {
        *("CMD", "COPY", "ENTRYPOINT", "ENV", "EXPOSE", "FROM"),
        *("HEALTHCHECK", "RUN", "USER", "VOLUME", "WORKDIR"),
    }
)


class Unsupported(Exception):
    """The file contains an option that isn't supported here."""


@dataclass(frozen=True, slots=True)
class Mount:
    """A mounted volume, file or folder. ``source``: the volume's name, or an absolute path."""

    source: str
    target: str
    is_read_only: bool = False

    @property
    def is_volume(self) -> bool:
        return not self.source.startswith("/")


@dataclass(frozen=True, slots=True, kw_only=True)
class Image:
    """The settings of an image that its Dockerfile defines."""

    entrypoint: tuple[str, ...] = ()
    command: tuple[str, ...] = ()
    environment: Mapping[str, str] = field(default_factory=dict[str, str])
    user: int = 0
    folder: str = "/"
    health: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Service:
    """The settings of one container."""

    name: str
    image: str
    is_built: bool
    command: tuple[str, ...]
    environment: Mapping[str, str]
    user: int = 0
    folder: str = "/"
    mounts: tuple[Mount, ...] = ()
    ports: tuple[tuple[int, int], ...] = ()
    """Pairs of a port of this machine and one of the container."""
    health: tuple[str, ...] = ()
    """A command that succeeds while the service is healthy. Empty: there is none."""
    after: tuple[str, ...] = ()
    stop_signal: str = "SIGTERM"


def read_services(
    path: Path = COMPOSE, known_images: Mapping[str, Image] | None = None
) -> dict[str, Service]:
    """Returns the services of a compose file, in its order.

    ``known_images``: images without a Dockerfile, by name without tag.

    Raises:
        Unsupported: one of the files contains an option that isn't supported.
    """
    document = yaml.safe_load(path.read_text())
    secrets = {name: item["file"] for name, item in document.get("secrets", {}).items()}
    volumes = frozenset(document.get("volumes", {}))
    items = document["services"]
    builds = {item["image"]: item["build"] for item in items.values() if "build" in item}
    reader = _Reader(path.parent, secrets, volumes, builds, known_images or {})
    return {name: reader.service(name, item) for name, item in items.items()}


def read_image(path: Path) -> Image:
    """Returns the settings of the image that the last stage of a Dockerfile builds.

    Raises:
        Unsupported: the file has an instruction that isn't supported.
    """
    text = path.read_text().replace("\\\n", " ")
    lines = [line for line in text.splitlines() if line.strip() and not line.startswith("#")]
    image: dict[str, Any] = {}
    for line in lines:
        word, _, rest = line.strip().partition(" ")
        if word not in _IMAGE_WORDS:
            raise Unsupported(f"{path.name}: {word}")
        match word:
            case "FROM":
                image = {"environment": {}}
            case "ENV":
                image["environment"] |= dict(re.findall(r"(\w+)=(\S+)", rest))
            case "USER":
                image["user"] = int(rest)
            case "WORKDIR":
                image["folder"] = rest
            case "ENTRYPOINT":
                words = json.loads(rest)  # without the init, which this machine doesn't have
                image["entrypoint"] = tuple(words[words.index("--") + 1 if "--" in words else 0 :])
            case "CMD":
                image["command"] = tuple(json.loads(rest))
            case "HEALTHCHECK":
                image["health"] = tuple(json.loads(rest.partition("CMD ")[2]))
            case _:
                pass
    return Image(**image)


class _Reader:
    """Converts the services of one compose file."""

    def __init__(
        self,
        folder: Path,
        secrets: Mapping[str, str],
        volumes: frozenset[str],
        builds: Mapping[str, Mapping[str, str]],
        known_images: Mapping[str, Image],
    ) -> None:
        self._folder = folder
        self._secrets = secrets
        self._volumes = volumes
        self._builds = builds
        self._known_images = known_images

    def service(self, name: str, item: Mapping[str, Any]) -> Service:
        if unknown := item.keys() - _SERVICE_KEYS:
            raise Unsupported(f"{name}: {sorted(unknown)}")
        image = self._image(name, item["image"])
        arguments = _arguments(item["command"]) if "command" in item else image.command
        environment = {
            key: _environment_value(value) for key, value in item.get("environment", {}).items()
        }
        mounts = [self._mount(name, text) for text in item.get("volumes", ())]
        mounts += [self._secret(secret) for secret in item.get("secrets", ())]
        check = item.get("healthcheck")
        return Service(
            name=name,
            image=item["image"],
            is_built=item["image"] in self._builds,
            command=image.entrypoint + arguments,
            environment={**image.environment, **environment},
            user=image.user,
            folder=item.get("working_dir", image.folder),
            mounts=tuple(mounts),
            ports=tuple(_port(name, text) for text in item.get("ports", ())),
            health=_health(name, check["test"]) if check else image.health,
            after=tuple(item.get("depends_on", ())),
            stop_signal=item.get("stop_signal", "SIGTERM"),
        )

    def _image(self, name: str, image: str) -> Image:
        """Returns the settings of an image, which another service of the file may build."""
        if build := self._builds.get(image):
            return read_image(self._folder / build["context"] / build["dockerfile"])
        name_without_tag = image.partition(":")[0]
        if name_without_tag not in self._known_images:
            raise Unsupported(f"{name}: the image {image} is not known here")
        return self._known_images[name_without_tag]

    def _mount(self, name: str, text: str) -> Mount:
        source, target, *options = text.split(":")
        if options not in ([], ["ro"]):
            raise Unsupported(f"{name}: {text}")
        if source.startswith("."):
            source = str((self._folder / source).resolve())
        elif source not in self._volumes:
            raise Unsupported(f"{name}: there is no volume {source}")
        return Mount(source, target, bool(options))

    def _secret(self, name: str) -> Mount:
        source = (self._folder / self._secrets[name]).resolve()
        return Mount(str(source), f"{SECRETS}/{name}", is_read_only=True)


def _arguments(command: str | Iterable[str]) -> tuple[str, ...]:
    return tuple(shlex.split(command) if isinstance(command, str) else command)


def _environment_value(value: object) -> str:
    """Returns a value as the string that a container engine makes of it."""
    return ("true" if value else "false") if isinstance(value, bool) else str(value)


def _port(name: str, text: object) -> tuple[int, int]:
    """Returns the ports of this machine and of the container. Only 127.0.0.1 is supported."""
    matched = re.fullmatch(r"127\.0\.0\.1:(\d+):(\d+)", str(text))
    if matched is None:
        raise Unsupported(f"{name}: port {text}")
    return int(matched[1]), int(matched[2])


def _health(name: str, test: list[str]) -> tuple[str, ...]:
    match test:
        case ["CMD", *arguments]:
            return tuple(arguments)
        case ["CMD-SHELL", line]:
            return ("sh", "-c", line)
        case _:
            raise Unsupported(f"{name}: healthcheck {test}")
