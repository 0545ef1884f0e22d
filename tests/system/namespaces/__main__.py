"""Runs deploy/compose.yaml without a container engine, and causes faults on command.

``sudo python -m tests.system.namespaces``. Each service of the compose file runs in its own
network, mount and process namespaces, with its own address. Commands are read from the terminal,
one per line; ``help`` lists them. Everything is removed at the end.
"""

import argparse
import shutil
import sys
import tempfile
from pathlib import Path

from tests.system.namespaces.compose import read_services
from tests.system.namespaces.links import both_ways, one_way
from tests.system.namespaces.machine import (
    IMAGES,
    Container,
    Machine,
    NamespaceError,
    enter_mount_namespace,
)
from tests.system.namespaces.switch import GATEWAY

HELP = """\
  status                    health, address and ports of all containers
  cut A B                   drop all frames between A and B (gateway: this machine)
  cut-one-way A B           drop all frames from A to B
  isolate A                 drop all frames between A and the other containers
  loss 0.2 [A B]            drop this share of the frames between A and B, or between all
  delay 0.05 [A B]          delay frames between A and B, or between all, by this many seconds
  heal                      end all faults of the network
  freeze A, thaw A          pause all processes of A, and continue them
  kill A, start A, stop A   SIGKILL, start, SIGTERM
  clock A 60                set the wall clock of A wrong by this many seconds (needs --clocks)
  fill A, free A            fill the disk of A, and free it again
  wipe A                    delete everything on the disk of A (kill A first)
  save A, restore A         copy the disk of A, and restore the copy later (kill A first)
  log A                     the last lines of A's output
  end"""
_LOG_LINES = 20


class Shell:
    """Reads commands from the terminal and runs them."""

    def __init__(self, machine: Machine, folder: Path) -> None:
        self._machine = machine
        self._folder = folder

    def run(self) -> None:
        """Runs commands until ``end``, or the end of the input."""
        while True:
            print("> ", end="", flush=True)
            line = sys.stdin.readline()
            words = line.split()
            if not line or words == ["end"]:
                return
            try:
                if words and not (
                    self.run_link_command(words) or self.run_container_command(words)
                ):
                    print(HELP)
            except (ValueError, AssertionError, OSError, NamespaceError) as error:
                print(f"  {error}")

    def run_link_command(self, words: list[str]) -> bool:
        """Runs a command about the network. Returns False if it is another one."""
        network = self._machine.network
        match words:
            case ["cut", one, other]:
                network.cut(both_ways([one], [other]))
            case ["cut-one-way", source, target]:
                network.cut(one_way([source], [target]))
            case ["isolate", name]:
                self._machine.isolate(name)
            case ["loss", share, *ends]:
                network.lose(self._links(ends), float(share))
            case ["delay", seconds, *ends]:
                network.delay(self._links(ends), float(seconds))
            case ["heal"]:
                network.heal()
            case _:
                return False
        return True

    def run_container_command(self, words: list[str]) -> bool:
        """Runs ``status`` or a command about one container. Returns False if it is another one."""
        if words == ["status"]:
            self.status()
            return True
        if len(words) < 2 or (container := self._machine.containers.get(words[1])) is None:
            return False
        match words:
            case ["freeze" | "thaw" | "kill" | "start" as verb, _]:
                getattr(container, verb)()
            case ["stop", _]:
                print(f"  ended with {container.stop()}")
            case ["fill" | "free" | "wipe" as verb, _]:
                getattr(container.disk, verb)()
            case ["clock", _, seconds]:
                container.set_clock(float(seconds))
            case ["save", name]:
                self.save(container, self._folder / f"{name}.saved")
            case ["restore", name]:
                container.disk.restore(self._folder / f"{name}.saved")
            case ["log", _]:
                lines = container.log_path.read_text(errors="replace").splitlines()
                print("\n".join(lines[-_LOG_LINES:]))
            case _:
                return False
        return True

    def status(self) -> None:
        for name, container in self._machine.containers.items():
            health = "healthy" if container.is_healthy() else "unhealthy"
            ports = ", ".join(f"127.0.0.1:{at} -> {to}" for to, at in container.ports.items())
            print(f"  {name:8} {container.address:12} {health:9} {ports}")

    def save(self, container: Container, copy: Path) -> None:
        """Copies the disk at one moment, while the container is paused."""
        shutil.rmtree(copy, ignore_errors=True)
        copy.mkdir()
        container.save_disk(copy)

    def _links(self, ends: list[str]) -> list[tuple[str, str]]:
        names = ends or [*self._machine.network.names, GATEWAY]
        return both_ways(names, names)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.namespaces", description=__doc__)
    parser.add_argument("--directory", type=Path, help="write logs to this directory")
    parser.add_argument("--clocks", action="store_true", help="allow the command clock")
    arguments = parser.parse_args()
    folder = arguments.directory or Path(tempfile.mkdtemp(prefix="perdure-namespaces-"))
    folder.mkdir(parents=True, exist_ok=True)
    services = read_services(known_images=IMAGES)
    try:
        enter_mount_namespace()
        machine = Machine(folder.resolve(), services)
    except NamespaceError as error:
        print(error, file=sys.stderr)
        return 1
    try:
        for container in machine.containers.values():
            if arguments.clocks and container.service.is_built:
                container.enable_clock()
        machine.start()
        print(f"\n  Logs are in {folder}. Commands:\n\n{HELP}\n")
        shell = Shell(machine, folder)
        for name in machine.containers:
            machine.wait_healthy(name)
        shell.status()
        shell.run()
    except (KeyboardInterrupt, NamespaceError) as end:
        print(f"\n{end}")
    finally:
        machine.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
