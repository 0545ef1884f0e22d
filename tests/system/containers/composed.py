"""Runs deploy/compose.yaml under load (a crash, an upgrade, a restore), and the README's shop."""

import json
import re
import secrets
import shlex
import shutil
from pathlib import Path

import yaml
from tests.compatibility.conformance.http_client import Admin, CallOptions, HttpClient, Ingress
from tests.support.polling import wait_for
from tests.system.containers.calls import Address, Calls
from tests.system.containers.engine import DOCKER, Engine
from tests.system.containers.lab import output, preparing, run, say
from tests.system.containers.recipe import Recipe, read_recipe
from tests.system.containers.transfers import Transfers
from tools.repository import ROOT

_FILE = ROOT / "deploy" / "compose.yaml"
_PROJECT = "perdure-composed"
_NODES = ("node-1", "node-2", "node-3")
_SECONDS = 180.0


class Stack:
    """The containers of a compose file. ``changes``: what a user would edit in the file."""

    def __init__(self, engine: Engine, file: Path, changes: Path | None = None) -> None:
        files = [file, changes] if changes else [file]
        self.engine = engine
        self._command = [*engine.compose.split(), *engine.options, "--project-name", _PROJECT]
        self._command += [word for each in files for word in ("--file", str(each))]
        self.addresses: list[Address] = []
        """The ingress of each node, at its container's own address."""

    def run(self, *arguments: str) -> None:
        say(f"  {self.engine.compose} {' '.join(arguments)}")
        run(*self._command, *arguments)

    def start(self, *services: str) -> None:
        """Starts or updates services, or all, and waits until the cluster has no problems."""
        chosen = ("--no-deps", *services) if services else ()
        if self.engine.updates:
            self.run("up", "--detach", "--wait", *chosen)
        else:
            self.remove(*services)
            self.run("up", "--detach", *chosen)
            wait_for(self._are_healthy, what="healthy nodes", timeout=_SECONDS)
        self.wait_well()

    def kill(self, service: str) -> None:
        run(self.engine.client, "kill", *self._find(service))

    def remove(self, *services: str) -> None:
        """Stops containers, and removes them without their volumes."""
        if found := self._find(*services):
            self.run("stop", "--timeout", "120", *services)
            run(self.engine.client, "rm", *found)

    def erase(self, *services: str) -> None:
        """Kills containers, and removes them with their volumes."""
        if found := self._find(*services):
            run(self.engine.client, "rm", "--force", *found)
        run(self.engine.client, "volume", "rm", *(f"{_PROJECT}_{name}" for name in services))

    def clear(self) -> None:
        """Removes all containers and volumes."""
        if found := self._find():
            run(self.engine.client, "rm", "--force", *found)
        self.run("down", "--volumes")
        # Not every file declares the fourth node's volume.
        volumes = run(self.engine.client, "volume", "ls", "--quiet").split()
        if f"{_PROJECT}_node-4" in volumes:
            self.erase("node-4")

    def wait_well(self) -> None:
        self.find_addresses()
        wait_for(
            lambda: is_well(self.status()), what="a cluster without problems", timeout=_SECONDS
        )

    def status(self) -> str:
        return self.perdure("cluster", "status")

    def perdure(self, *arguments: str) -> str:
        """Returns the output of a ``perdure`` command in the container of the second node."""
        return output(self.engine.client, "exec", *self._find("node-2"), "perdure", *arguments)

    def operate(self, service: str, *arguments: str) -> None:
        """Runs a ``perdure`` command that must succeed in a node's container."""
        say(f"  perdure {' '.join(arguments)}")
        run(self.engine.client, "exec", *self._find(service), "perdure", *arguments)

    def logs(self, service: str) -> str:
        return output(self.engine.client, "logs", *self._find(service))

    def find_addresses(self) -> None:
        """Finds the addresses of the containers, which may change when one is replaced."""
        found = self._inspect("{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}")
        self.addresses = [(address, 8080) for address in found]

    def _are_healthy(self) -> bool:
        return set(self._inspect("{{.State.Health.Status}}")) == {"healthy"}

    def _inspect(self, template: str) -> list[str]:
        """Returns a property of each node's container."""
        command = (self.engine.client, "inspect", "--format", template)
        return run(*command, *self._find(*_NODES)).split()

    def _find(self, *services: str) -> list[str]:
        """Returns the containers of these services, or of all."""
        label = "label=com.docker.compose"
        command = [self.engine.client, "ps", "--all", "--quiet"]
        command += ["--filter", f"{label}.project={_PROJECT}"]
        if not services:
            return run(*command).split()
        found = [run(*command, "--filter", f"{label}.service={each}") for each in services]
        return " ".join(found).split()


def is_well(status: str) -> bool:
    """Returns whether ``perdure cluster status`` shows a cluster, and no problem but notes."""
    problem = re.search(r"^(critical|error|warning) ", status, re.MULTILINE)
    return status.startswith("cluster ") and problem is None


def published() -> list[Address]:
    return [("127.0.0.1", port) for port in (8081, 8082, 8083)]


def run_compose(engine: Engine, folder: Path, previous: str) -> None:
    """Does with the compose file what the manual describes, and checks the calls meanwhile."""
    with preparing():  # it was built before, and a checkout may lack it
        former = engine.build_release("perdure:previous", previous) / "deploy" / "compose.yaml"
    engine.build("perdure:present", _copy_checkout(folder / "checkout"))
    run(engine.client, "tag", "perdure:previous", "perdure")
    secret, is_new = _FILE.with_name("cluster.secret"), False
    if not secret.exists():
        is_new = True
        secret.write_text(secrets.token_hex())
    shutil.copy(secret, former.with_name(secret.name))
    stack = Stack(engine, former)
    try:
        stack.clear()
        say(f"starting the release of commit {previous}")
        stack.start()
        _register_greeter()
        _kill(stack)
        stack = _upgrade(stack)
        _replace_volume(stack)
        _restore(stack, folder)
        stack = _add_node(stack, folder)
        _remove_node(stack)
        _stop(stack)
    except BaseException:
        _keep_logs(stack, folder)
        raise
    finally:
        stack.clear()
        if is_new:
            secret.unlink()


def run_recipe(folder: Path) -> None:
    """Runs the README's Compose commands, which require Docker, in a copy of the checkout."""
    checkout = _copy_checkout(folder / "checkout")
    recipe = read_recipe()
    stack = Stack(DOCKER, checkout / recipe.folder / "compose.yaml")
    try:
        stack.clear()
        _follow_readme(recipe, checkout / recipe.folder)
    except BaseException:
        _keep_logs(stack, folder)
        raise
    finally:
        stack.clear()


def _copy_checkout(target: Path) -> Path:
    """Copies the working tree, where the README's commands would overwrite a developer's secret."""
    listed = run("git", "-C", ROOT, "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    for name in listed.split("\0")[:-1]:
        if (ROOT / name).exists():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, target / name, follow_symlinks=False)
    return target


def _register_greeter() -> None:
    registered = Admin("http://127.0.0.1:9071").register("http://greeter:9080")
    assert registered.status == 201, registered


def _kill(stack: Stack) -> None:
    say("killing a node")
    with Calls("clients that repeat requests", published, repeat=True):
        stack.kill("node-1")
        stack.start("node-1")


def _upgrade(stack: Stack) -> Stack:
    say("upgrading node by node")
    run(stack.engine.client, "tag", "perdure:present", "perdure")
    new = Stack(stack.engine, _FILE)
    new.find_addresses()
    # Docker accepts connections to a published port even while the container refuses them.
    with (
        Calls("at the containers' addresses", lambda: new.addresses),
        Calls("at published ports", published, repeat=True),
    ):
        for node in _NODES:
            new.start(node)
            new.operate(node, "cluster", "wait", f"--timeout={_SECONDS:.0f}s")
    return new


def _replace_volume(stack: Stack) -> None:
    say("replacing a lost volume")
    with Calls("clients that repeat requests", published, repeat=True):
        stack.kill("node-3")
        stack.erase("node-3")
        stack.run("up", "--detach", "--no-deps", "node-3")
        stack.operate("node-2", "nodes", "replace", "node-3", "--yes")
        stack.wait_well()


def _follow_readme(recipe: Recipe, folder: Path) -> None:
    say("following the README")

    def shell(line: str) -> str:
        say(f"  {line}")
        return run(
            *("env", f"COMPOSE_PROJECT_NAME={_PROJECT}", "sh", "-c"),
            f"cd {shlex.quote(str(folder))} && {line}",
        )

    for line in recipe.start:
        shell(line)
    purchase = shell(recipe.call)
    assert purchase == '"payment 1, 9 left"', purchase
    assert tuple(sorted(_leads())) == _NODES
    shell(recipe.add_node)
    wait_for(_has_fourth_node_its_share, what="node-4's share of leaders", timeout=_SECONDS)
    table = shell(recipe.list_nodes)
    say(f"\n{table}")
    assert "LEADS" in table and "node-4" in table, table
    reserved = HttpClient("http://127.0.0.1:8084").send_json("POST", "/Stock/tea/reserve", 1)
    assert (reserved.status, reserved.body) == (200, b"8"), reserved


def _leads() -> dict[str, int]:
    """Returns how many partitions each node leads."""
    response = HttpClient("http://127.0.0.1:9071").request("GET", "/perdure/nodes")
    assert response.status == 200, response
    return {node["name"]: node["leads"] for node in json.loads(response.body)["nodes"]}


def _has_fourth_node_its_share() -> bool:
    leads = _leads()
    return leads.get("node-4", 0) >= max(1, max(leads.values()) - 1)


def _add_node(stack: Stack, folder: Path) -> Stack:
    """Copies a service, as the manual describes."""
    say("adding a fourth node")
    stack.find_addresses()
    document = yaml.safe_load(_FILE.read_text())
    node = document["services"]["node-3"]
    node["environment"] |= {
        "PERDURE_NODE_NAME": "node-4",
        "PERDURE_INGRESS__ADVERTISED_ADDRESS": "http://node-4:8080",
        "PERDURE_CLUSTER__ADVERTISED_ADDRESS": "node-4:5123",
    }
    node |= {
        "volumes": ["node-4:/var/lib/perdure"],
        "ports": ["127.0.0.1:8084:8080", "127.0.0.1:9074:9070"],
    }
    changes = folder / "fourth.json"
    changes.write_text(json.dumps({"services": {"node-4": node}, "volumes": {"node-4": None}}))
    new = Stack(stack.engine, _FILE, changes)
    with Calls("at the containers' addresses", lambda: stack.addresses):
        new.start("node-4")
        assert "node-4" in new.status(), new.status()
    return new


def _remove_node(stack: Stack) -> None:
    say("removing the fourth node")
    stack.find_addresses()
    with Calls("at the containers' addresses", lambda: stack.addresses):
        stack.operate("node-2", "nodes", "remove", "node-4", "--drain", "--yes")
        stack.remove("node-4")
        stack.wait_well()
        assert "node-4" not in stack.status(), stack.status()


def _restore(stack: Stack, folder: Path) -> None:
    say("restoring the cluster from its store, after the loss of all volumes under load")
    options = CallOptions(idempotency_key="before")
    ingress = Ingress("http://127.0.0.1:8081")
    before = ingress.call("Greeter", "greet", "Ada", options)
    assert before.status == 200, before
    stack = _start_with_bank(stack, folder / "bank.json", {})
    transfers = Transfers("http://127.0.0.1:8081", "http://127.0.0.1:9071")
    transfers.start()
    stack.erase(*_NODES)
    transfers.join()
    settings = {"PERDURE_CLUSTER__RESTORE_FROM": "s3://perdure/compose"}
    new = _start_with_bank(stack, folder / "restored.json", settings)
    transfers.audit()
    after = ingress.call("Greeter", "greet", "Ada", options)
    assert (after.status, after.invocation_id) == (200, before.invocation_id), after
    with Calls("at the containers' addresses", lambda: new.addresses):
        new.perdure("snapshots", "create")


def _start_with_bank(stack: Stack, changes: Path, settings: dict[str, str]) -> Stack:
    service = {
        "command": "server /bank/bank.py --processes 1",
        "volumes": [f"{Path(__file__).with_name('bank')}:/bank:ro"],
        "environment": settings,
    }
    changes.write_text(json.dumps({"services": dict.fromkeys(_NODES, service)}))
    new = Stack(stack.engine, _FILE, changes)
    new.start(*_NODES)
    return new


def _stop(stack: Stack) -> None:
    say("stopping")
    stack.run("stop", "--timeout", "120", *_NODES)
    for node in _NODES:
        assert '"node.stopped"' in stack.logs(node).splitlines()[-1], f"{node} didn't stop cleanly"


def _keep_logs(stack: Stack, folder: Path) -> None:
    for name in (*_NODES, "node-4", "greeter", "store"):
        (folder / f"{name}.log").write_text(stack.logs(name))
    say(f"the logs of the containers are in {folder}")
