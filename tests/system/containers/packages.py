"""Installs Debian packages on this machine, and programs of conda-forge in the lab's folder."""

import os
import shutil
import subprocess
from collections.abc import Mapping

from tests.system.containers.lab import FOLDER, Missing, run, say

PROGRAMS = FOLDER / "programs"
_CREATE = (
    *("micromamba", "create", "--yes", "--quiet"),
    *("--channel", "conda-forge", "--override-channels"),
)
LAB = {"debootstrap": "debootstrap", "iptables": "iptables", "slirp4netns": "slirp4netns"}
"""Debian packages, by a command that each contains."""
ENGINES = {
    "docker": {"dockerd": "docker.io"},
    "podman": {
        "aardvark-dns": "aardvark-dns",
        "netavark": "netavark",
        "podman": "podman",
        "podman-compose": "podman-compose",
        "runc": "runc",
    },
}
KUBERNETES = {
    "conntrack": "conntrack",
    "curl": "curl",
    "host-local": "containernetworking-plugins",
    "ipset": "ipset",
    "openssl": "openssl",
}


def install_debian(packages: Mapping[str, str]) -> None:
    """Installs those of the packages that are missing.

    Raises:
        Missing: this machine has no Debian packages.
    """
    path = f"{os.environ['PATH']}:/usr/sbin:/sbin:/usr/lib/cni:/usr/lib/podman"
    missing = [package for name, package in packages.items() if not shutil.which(name, path=path)]
    if not missing:
        return
    if shutil.which("apt-get") is None:
        raise Missing(f"This machine lacks {', '.join(missing)}, and apt-get to install them.")
    say(f"installing {', '.join(missing)}")
    run("apt-get", "update")
    run("apt-get", "install", "--yes", "--no-install-recommends", *missing)


def install_conda(environment: str, *packages: str) -> None:
    """Installs programs of conda-forge in an environment below ``PROGRAMS``, and adds it to PATH.

    Raises:
        Missing: micromamba isn't installed.
    """
    prefix = PROGRAMS / environment
    if not (prefix / "conda-meta" / "history").exists():
        if shutil.which("micromamba") is None:
            raise Missing(
                f"This needs micromamba (mamba.readthedocs.io), to install {', '.join(packages)}."
            )
        say(f"installing {', '.join(packages)}")
        done = subprocess.run(
            [*_CREATE, "--prefix", prefix, *packages],
            env={**os.environ, "MAMBA_ROOT_PREFIX": str(FOLDER / "mamba")},
            capture_output=True,
            text=True,
        )
        if done.returncode:
            shutil.rmtree(prefix, ignore_errors=True)
            raise Missing(f"micromamba couldn't install {', '.join(packages)}: {done.stderr}")
    os.environ["PATH"] += f":{prefix / 'bin'}"


def prepare_go() -> None:
    """Lets Go keep all that it makes below ``PROGRAMS``, and installs it if it is missing."""
    if shutil.which("go") is None:
        install_conda("go-nocgo", "go-nocgo")
    folder = PROGRAMS / "go"
    os.environ |= {
        "CGO_ENABLED": "0",
        "GOBIN": str(folder),
        "GOCACHE": str(folder / "cache"),
        "GOFLAGS": "-modcacherw",
        "GOMODCACHE": str(folder / "modules"),
    }
