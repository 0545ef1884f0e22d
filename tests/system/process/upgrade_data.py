"""Records data for test_upgrade: ``python -m tests.system.process.upgrade_data OUT.tar.xz``.

``SERVER_PATH`` names the ``src`` of the checkout that is to fill them. OUT then holds ``node``: the
directory of a node that was killed with invocations in every state; ``sets``: its snapshots;
``chain``: its continuous backup (from release 0.8.0 on); ``cluster``: the same node as the first
one of a cluster; ``cluster-chain``: the continuous backup of three nodes with the same invocations
(from release 0.10.0 on). From release 0.11.0 on, some invocations have continued from a failure,
and from 0.12.0 on, a failed workflow is archived. From 0.13.0 on, the tables have sorted runs, and
``chain`` was resumed after a clean stop and after a crash. The test passes five minutes later, when
the longest timer is due.
"""

import asyncio
import os
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.support.calls import post_json, request
from tests.support.child_process import ManagedProcess, wait_listening
from tests.support.cluster import Cluster
from tests.support.command_line import run_perdure
from tests.support.polling import until
from tests.support.ports import free_port, free_ports
from tests.support.server_process import ServerProcess
from tests.support.sorted_runs import directory_in
from tests.system.process.backups import wait_backed_up

# As long as a directory is to be of use: results must not expire.
RETENTION = "36500d"
PAUSED_AFTER = 2
SECRET = "a secret of tests alone"
_SOCKETS = shutil.ignore_patterns("socket", "*.sock")
# These tables are too small for sorted runs, which every node in production has.
_WITH_RUNS = (
    sys.executable,
    "-c",
    "import perdure.__main__ as m, tests.support.sorted_runs as s; s.force_runs(); m.main()",
)


class UpgradeServices(ManagedProcess):
    """The process of ``upgrade_services``; ``steps`` are those that ran in its lives."""

    def __init__(self, folder: Path) -> None:
        self.port = free_port()
        self.steps_file = folder / "steps.log"
        module = (sys.executable, "-m", "tests.system.process.upgrade_services")
        environment = {"PORT": str(self.port), "STEPS_FILE": str(self.steps_file)}
        super().__init__("services", module, folder / "services.log", environment)

    @property
    def steps(self) -> list[str]:
        return self.steps_file.read_text().splitlines() if self.steps_file.exists() else []


async def statuses(port: int) -> dict[str, str]:
    """Returns the status of each invocation by its target."""
    found = (await request(port, "GET", "/perdure/invocations?limit=100")).json()["invocations"]
    return {row["target"]: row["status"] for row in found}


async def _fill(server: ServerProcess, services: UpgradeServices) -> None:
    """Brings invocations into every unfinished state."""
    ingress, admin = server.ingress_port, server.admin_port
    await wait_listening(services, services.port)
    await server.register(services.port)
    for service in ("Stock", "Order", "Bank", "Claim"):
        body = b'{"idempotency_retention": "%b", "journal_retention": "%b"}' % (
            RETENTION.encode(),
            RETENTION.encode(),
        )
        response = await request(
            admin, "PATCH", f"/services/{service}", body, {"content-type": "application/json"}
        )
        assert response.status == 200, response
    key = {"idempotency-key": "first", "content-type": "application/json"}
    assert (await request(ingress, "POST", "/Stock/tea/add", b"10", key)).json() == 10
    assert (await post_json(ingress, "/Stock/milk/add", 5)).json() == 5
    for path, argument in (
        ("/Order/o1/place/send", "tea"),  # suspended: waits for a promise
        ("/Stock/milk/hold/send", 2),  # suspended: waits for an awakeable, and holds the key
        ("/Bank/transfer/send", 300),  # suspended: sleeps past the end of this program
        ("/Bank/audit/send", 1999),  # paused: fails until it gives up
    ):
        assert (await post_json(ingress, path, argument)).status == 202, path
    await _wait(admin, "Order/o1/place", "suspended")
    await _wait(admin, "Stock/milk/hold", "suspended")
    await post_json(ingress, "/Stock/milk/add/send", 1)  # pending: behind the key
    await post_json(ingress, f"/Stock/tea/add/send?delay={RETENTION}", 1)  # scheduled
    await _wait(admin, "Bank/audit", "paused")


async def _fail_and_continue(server: ServerProcess, services: UpgradeServices) -> None:
    """Continues two invocations: one then sleeps, and the other fails again along with its call."""
    ids = []
    for path, argument in (("/Claim/file/send", 90), ("/Claim/appeal/send", 300)):
        ids.append((await post_json(server.ingress_port, path, argument)).json()["invocationId"])
        await request(server.ingress_port, "GET", f"/restate/invocation/{ids[-1]}/attach")
    heard = services.steps_file.parent / "heard"
    heard.touch()
    failing, sleeping = await continue_from_failure(server.admin_port, ids)
    await request(server.ingress_port, "GET", f"/restate/invocation/{failing}/attach")
    await until(
        lambda: request(server.admin_port, "GET", f"/perdure/invocations/{sleeping}"),
        lambda response: response.json()["status"] == "suspended",
    )
    heard.unlink()


async def _fail_and_expire(server: ServerProcess) -> None:
    """Lets a workflow fail, and waits until it is archived."""
    id = (await post_json(server.ingress_port, "/Refund/r1/pay/send", 40)).json()["invocationId"]
    await until(
        lambda: request(server.admin_port, "GET", f"/perdure/invocations/{id}"),
        lambda response: response.json().get("is_archived"),
    )


async def continue_from_failure(admin_port: int, ids: list[str]) -> list[str]:
    """Continues failed invocations, and returns the IDs under which they run."""
    path = "/internal/invocations_batch_operations/continue"
    report = (await post_json(admin_port, path, {"invocation_ids": ids})).json()
    runs = {each["old_invocation_id"]: each["new_invocation_id"] for each in report["succeeded"]}
    return [runs[id] for id in ids]


async def _wait(port: int, target: str, status: str) -> None:
    await until(lambda: statuses(port), lambda seen: seen.get(target) == status)


def server_flags(bucket: Path) -> list[str]:
    """Returns settings for backups, an early pause, and an archive that outlasts the recording."""
    settings = (
        f"snapshots.destination=file://{bucket}",
        f"retry.attempts-max={PAUSED_AFTER}",
        "retry.initial-interval=10ms",
        "invoker.inactivity-timeout=1s",
        "retention.workflow-completion=1s",
        f"retention.failures={RETENTION}",
    )
    return [part for setting in settings for part in ("--set", setting)]


async def _record(folder: Path, environment: dict[str, str]) -> None:
    server = ServerProcess(folder, flags=server_flags(folder / "bucket"), command=_WITH_RUNS)
    server.environment.update(environment)
    services = UpgradeServices(folder)
    try:
        services.start()
        server.start()
        await server.wait_healthy()
        await wait_backed_up(server.admin_port)  # so that all invocations are in increments
        await _fill(server, services)
        server.terminate()
        await _resume_backup(server)
        await _fail_and_continue(server, services)
        server.kill()
        await _resume_backup(server)
        await _fail_and_expire(server)
        await wait_backed_up(server.admin_port)
        shutil.copytree(folder / "bucket", folder / "chain")
        assert (await post_json(server.admin_port, "/perdure/snapshots", {})).status == 200
        server.kill()
        assert any(directory_in(path.parent).runs for path in server.data.rglob("data.mdb"))
        shutil.copytree(server.data, folder / "node", ignore=_SOCKETS)
        server.start()  # a clean stop, and then the first node of a cluster
        await server.wait_healthy()
        server.terminate()
        server.environment.update(cluster_settings(folder))
        run_perdure(
            "cluster", "promote", "--base-dir", server.base_dir, environment=server.environment
        )
        server.start()
        await server.wait_healthy()
        server.kill()
        shutil.copytree(server.data, folder / "cluster", ignore=_SOCKETS)
    finally:
        server.close()
        services.close()


async def _resume_backup(server: ServerProcess) -> None:
    """Starts a node again, and waits until it has resumed its chain of increments."""

    def count_resumptions() -> int:
        return server.log_path.read_text().count("snapshots.backup.resumed")

    before = count_resumptions()
    server.start()
    await server.wait_healthy()
    await until(lambda: count_resumptions() > before, details=server.log_tail)


async def _record_cluster_chain(folder: Path, environment: dict[str, str]) -> None:
    cluster = Cluster(folder, environment)
    for node in cluster.nodes:
        node.command += server_flags(folder / "cluster-chain")
    first, services = cluster.nodes[0], UpgradeServices(folder)
    try:
        services.start()
        cluster.start()
        await cluster.wait_healthy()
        await wait_backed_up(first.admin_port)  # so that all invocations are in increments
        await _fill(first, services)
        await _fail_and_continue(first, services)
        await _fail_and_expire(first)
        await asyncio.gather(*(wait_backed_up(node.admin_port) for node in cluster.nodes))
        for node in cluster.nodes:
            node.kill()
    finally:
        cluster.close()
        services.close()


def cluster_settings(folder: Path) -> dict[str, str]:
    """Returns the settings of a cluster of one node."""
    secret = folder / "secret"
    secret.write_text(SECRET)
    secret.chmod(0o600)
    address = f"127.0.0.1:{free_ports(2)}"
    return {
        "PERDURE_CLUSTER__SECRET_FILE": str(secret),
        "PERDURE_CLUSTER__MEMBERS": f"n1={address}",
        "PERDURE_CLUSTER__BIND_ADDRESS": address,
        "PERDURE_CLUSTER__REPLICATION": "1",
    }


def main() -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        environment = {}
        if path := os.environ.get("SERVER_PATH"):
            environment["PYTHONPATH"] = path
        asyncio.run(_record(folder, environment))
        asyncio.run(_record_cluster_chain(folder, environment))
        with tarfile.open(sys.argv[1], "w:xz") as archive:
            archive.add(folder / "bucket", "sets")
            for part in ("node", "cluster", "chain", "cluster-chain"):
                archive.add(folder / part, part)


if __name__ == "__main__":
    main()
