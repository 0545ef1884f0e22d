"""Each part of a node that can fail: its problem is in each place where operators look."""

import errno
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import force_setattr, replace
from tests.admin.api.running_node import RunningNode, request
from tests.cli.terminal import Terminal
from tests.node.sources.memory_outbox import MemoryOutbox
from tests.node.sources.memory_source import MemoryBroker, Topic
from tests.node.workers.registry_harness import FIRST, Server
from tests.support.polling import wait_for
from tests.support.ports import free_port
from tests.support.worker_origin import ORIGIN
from tests.web.tcp_pair import tcp_pair

from perdure.admin.problems.component_problems import PARTS, SLOW_QUEUE_MS, part_problems
from perdure.admin.problems.problem_types import Severity
from perdure.core.clock import SystemClock
from perdure.core.ids import parse_invocation_id
from perdure.core.limits import LONG_JOURNAL_ENTRIES
from perdure.core.processes.worker_group import WorkerGroup
from perdure.core.processes.worker_process import WorkerFailed
from perdure.node.config.model import Config
from perdure.node.registry.versions import host_of
from perdure.node.sources.postgres_policies import Policy
from perdure.node.workers.connections import WorkerInfo
from perdure.proto.worker_slots import WorkerStatus
from perdure.server.local_workers import HandlerOptions, LocalWorkers

ROOT = Path(__file__).resolve().parents[3]
_JSON = {"content-type": "application/json"}
_TEXT = {"content-type": "text/plain"}
# Parts of a node that can't fail by themselves, or whose problems other modules find.
_WITHOUT = {
    "bootstrap": "a node that doesn't start says why",
    "builtin": "its services are those of other parts",
    "config": "a wrong setting ends the start",
    "ingress": "it answers, or the node is down",
    "partition": "partition_problems",
    "registry": "deployments that fail are in the overview",
    "routing": "callers receive its errors",
    "ruleset": "problems finds unreadable metadata",
    "snapshots": "problems, as snapshot_failure and late_backup",
}
_FOLDERS = {
    "workers": (
        *("workers", "crash loops", "reloads", "withdrawn versions"),
        *("abandoned steps", "blocked slots", "worker clocks"),
    ),
    "invoker": ("long journals", "slow queues"),
    "sources": ("sources", "paused sources", "outbox rows", "outbox policies", "parked"),
    "webhooks": ("hooks", "webhooks", "webhook keys"),
    "schedules": ("schedules",),
    "streams": ("stream workers",),
    "access": ("issuers", "access file", "audit head", "audit log"),
    "runtime": ("read-only",),
    "upkeep": ("compaction", "scrubs"),
    "split": ("split",),
    "tracing": ("traces",),
}


def test_no_part_of_a_node_is_forgotten() -> None:
    folders = {each.parent.name for each in (ROOT / "node").glob("*/__init__.py")}
    assert folders | {"access"} == _WITHOUT.keys() | _FOLDERS.keys()
    assert {name for names in _FOLDERS.values() for name in names} == PARTS.keys()


def test_equal_causes_are_one_problem() -> None:
    failing = {"b": "it is down", "a": "it is down", "c": "there is no such topic"}
    both, alone = part_problems({"sources": failing})
    assert (both.severity, both.what) == (Severity.WARNING, "a, b can't be read: it is down")
    assert alone.what == "c can't be read: there is no such topic"


@pytest.fixture
def terminal(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Terminal:
    return Terminal(capsys, monkeypatch)


@pytest.fixture(scope="module")
def closed_port() -> int:
    """A port at which nothing listens, and nothing else will."""
    return free_port()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory, closed_port: int) -> Iterator[RunningNode]:
    """A node whose collector of traces is down, with the services of ``services.py``."""
    folder = tmp_path_factory.mktemp("parts")
    access_file = folder / "access.toml"
    access_file.write_text('doors.ingress = "auto"')

    def configure(config: Config) -> Config:
        auth = replace(config.auth, access_file=access_file)
        return replace(config, auth=auth, tracing_endpoint=f"http://127.0.0.1:{closed_port}")

    server = RunningNode(folder, configure=configure)
    server.start()
    assert server.admin("POST", "/deployments", {"uri": server.service}).status == 201
    yield server
    server.stop(is_clean=True)  # else the thread for traces would go on


def put(node: RunningNode, path: str, body: object) -> Any:
    done = node.admin("PUT", path, body)
    assert done.status in (200, 201), done
    return done.json()


def break_sources(node: RunningNode, port: int) -> str:
    properties = {"host": "127.0.0.1", "port": str(port), "dbname": "shop", "user": "ada"}
    put(node, "/perdure/databases/main", {"properties": properties})
    wanted = {"source": "postgres://main/perdure_outbox", "sink": "service://Probe/echo"}
    assert node.admin("POST", "/subscriptions", wanted).status == 201
    return "postgres://main/perdure_outbox"


def replace_source(node: RunningNode, source: str, replacement: Any) -> None:
    async def connect() -> None:
        readers: Any = node.node.components.runtime._factory.sources
        real = readers.open_source

        def open_source(id: str, subscription: Any, connection: Any) -> Any:
            is_ours = subscription.source == source
            return (replacement.open_source if is_ours else real)(id, subscription, connection)

        readers.open_source = open_source

    node._run(connect())


def break_paused_sources(node: RunningNode, port: int) -> str:
    broker = MemoryBroker()
    broker.topics["held"] = Topic(1)
    replace_source(node, "kafka://idle/held", broker)
    cluster = {"name": "idle", "properties": {"bootstrap.servers": f"127.0.0.1:{port}"}}
    assert node.admin("POST", "/kafka-clusters", cluster).status == 201
    wanted = {"source": "kafka://idle/held", "sink": "service://Keyed/put"}
    id = node.admin("POST", "/subscriptions", wanted).json()["id"]
    assert node.admin("POST", f"/perdure/subscriptions/{id}/pause").status == 200
    return "the subscription to kafka://idle/held"


def break_outbox_rows(node: RunningNode, port: int) -> str:
    outbox = MemoryOutbox()
    outbox.insert("Later/run")
    replace_source(node, "postgres://jobs/jobs", outbox)
    put(node, "/perdure/databases/jobs", {"properties": {"host": "127.0.0.1", "port": str(port)}})
    wanted = {"source": "postgres://jobs/jobs", "sink": "service://*/*"}
    assert node.admin("POST", "/subscriptions", wanted).status == 201
    return "rows are waiting in postgres://jobs/jobs"


def break_outbox_policies(node: RunningNode, port: int) -> str:
    """Stands in for a database. tests/integrations/postgres has real policies."""
    outbox = MemoryOutbox()
    outbox.row_security.set_policies("ada", [Policy("*", True, b"(tenant = 1)")])
    replace_source(node, "postgres://crm/mail", outbox)
    put(node, "/perdure/databases/crm", {"properties": {"host": "127.0.0.1", "port": str(port)}})
    wanted = {"source": "postgres://crm/mail", "sink": "service://*/*"}
    assert node.admin("POST", "/subscriptions", wanted).status == 201
    return "rows may be stuck in postgres://crm/mail"


def break_parked(node: RunningNode, port: int) -> str:
    broker = MemoryBroker()
    broker.topics["bad"] = Topic(1)
    broker.append("bad", 0, None)  # an object needs a key
    replace_source(node, "kafka://main/bad", broker)
    cluster = {"name": "main", "properties": {"bootstrap.servers": f"127.0.0.1:{port}"}}
    assert node.admin("POST", "/kafka-clusters", cluster).status == 201
    wanted = {"source": "kafka://main/bad", "sink": "service://Keyed/put"}
    assert node.admin("POST", "/subscriptions", wanted).status == 201
    return "records of kafka://main/bad"


def break_hooks(node: RunningNode, port: int) -> str:
    put(node, "/perdure/hooks/pager", {"to": f"http://127.0.0.1:{port}/secret"})
    assert node.admin("POST", "/perdure/hooks/pager/test").status == 200
    return "the hook pager"


def break_webhooks(node: RunningNode, port: int) -> str:
    settings = {"verify": "github", "to": "service://Probe/echo", "secrets": ["env:HOME"]}
    put(node, "/perdure/webhooks/shop", settings)
    refused = request(node.ingress_url, "POST", "/perdure/webhooks/shop", b"{}", _JSON)
    assert refused.status == 401, refused
    return "the webhook shop"


def break_webhook_keys(node: RunningNode, port: int) -> str:
    settings = {"verify": "none", "to": "service://Keyed/put", "key": "{header:x-user}"}
    put(node, "/perdure/webhooks/visits", settings)
    for headers in (_JSON, {**_JSON, "x-user": "ada"}):  # A later event doesn't hide the problem.
        sent = request(node.ingress_url, "POST", "/perdure/webhooks/visits", b'"x"', headers)
        assert sent.status == 202, sent
    return "the webhook visits"


def break_schedules(node: RunningNode, port: int) -> str:
    put(node, "/perdure/schedules/nightly", {"call": "Probe/refuse", "cron": "0 2 * * *"})
    assert node.admin("POST", "/perdure/schedules/nightly/trigger", {}).status in (200, 202)
    return "the schedule nightly"


def break_stream_workers(node: RunningNode, port: int) -> str:
    worker = {"type": "webhook", "webhook": {"url": "service://Probe/refuse"}, "pattern": "chat/*"}
    put(node, "/perdure/stream-subscriptions/archive", worker)
    for method, body in (("PUT", b""), ("POST", b"hello")):
        path = "/perdure/streams/chat/ada"
        assert request(node.ingress_url, method, path, body, _TEXT).status < 300
    return "the stream subscription archive"


def break_workers(node: RunningNode, port: int) -> str:
    process = WorkerInfo(
        id="w", machine="media-1", pid=4711, deployment="dp", caller="", since_ms=1
    )

    async def connect() -> None:
        processes = node.node.programs.processes
        transport, _ = await tcp_pair()
        processes.take(process, ORIGIN, transport, None)
        assert not processes.unresponsive()
        (connection,) = processes._connections[process.id]
        connection.is_responsive = False  # as after a ping timeout

    node._run(connect())
    return "worker media-1 (pid 4711) is frozen"


def break_crash_loops(node: RunningNode, port: int) -> str:
    async def crash() -> None:
        for _ in range(3):
            loops = node.node.programs.processes.crash_loops
            loops.on_exit("handlers-1", "web-1", "exit code 3", SystemClock().now_ms())

    node._run(crash())
    return "worker handlers-1 on web-1 keeps crashing: exit code 3"


def break_reloads(node: RunningNode, port: int) -> str:
    workers = LocalWorkers(HandlerOptions(program="shop.py", show=print, on_connected=print))
    workers.group = WorkerGroup(["false"], 1, 0, SystemClock(), {})
    node.node._workers = workers
    with pytest.raises(WorkerFailed):
        node._run(workers.group.reload(60))
    return "failed: the worker exited"


def break_withdrawn_versions(node: RunningNode, port: int) -> str:
    """Stands in for a worker. tests/server/test_rollbacks.py has real ones."""
    version = replace(Server().connect(FIRST, "v2", "Withdrawn"), is_withdrawn=True)
    store = node.node.components.registry
    # A real change would retry, and so clear, the failures of other tests.
    store.registry.deployments[version.id] = version
    store.presence.connected.add(host_of(version))
    return "version v2 of main was rolled back, but is still deployed: it has workers"


def report_status(node: RunningNode, status: WorkerStatus) -> None:
    """Stands in for a worker. tests/sdk/serving/test_worker_problems.py has real ones."""
    process = WorkerInfo(id="s", machine="media-2", pid=42, deployment="dp", caller="", since_ms=1)
    administration: Any = node.node.administration
    watch = administration._node.workers
    known = watch.statuses()
    watch.statuses = lambda: [*known, (replace(process, pid=42 + len(known)), status)]


def break_abandoned_steps(node: RunningNode, port: int) -> str:
    report_status(node, WorkerStatus(abandoned_steps=["export"]))
    return "is still running abandoned steps: export didn't stop"


def break_blocked_slots(node: RunningNode, port: int) -> str:
    report_status(node, WorkerStatus(blocked_limits=["service Gpu"], blocking_steps=["render"]))
    return "may be deadlocked: all slots of service Gpu"


def break_worker_clocks(node: RunningNode, port: int) -> str:
    """Stands in for a worker. tests/sdk/serving/test_worker_clocks.py has a real one."""
    process = WorkerInfo(id="c", machine="media-3", pid=7, deployment="dp", caller="", since_ms=1)
    administration: Any = node.node.administration
    administration._node.workers.wrong_clocks = lambda: [(process, -59_990)]
    return "the clock of worker media-3 (pid 7) is wrong: it is about 1m behind the server's"


def break_slow_queues(node: RunningNode, port: int) -> str:
    """Stands in for a long wait. tests/node/invoker/scheduling/test_backlog.py has real ones."""
    administration: Any = node.node.administration
    invoker = administration._node.runtime.partitions[0].leader.invoker
    invoker.longest_waits = lambda: [("Probe/echo", SLOW_QUEUE_MS), ("Probe/brief", 10)]
    return "invocations of Probe/echo are queuing for a slot"


def break_audit_head(node: RunningNode, port: int) -> str:
    async def refuse(head: object) -> bool:
        raise OSError(errno.EMFILE, "Too many open files")

    audit: Any = node.node.components.audit
    audit._register.write = refuse
    put(node, "/perdure/schedules/weekly", {"call": "Probe/echo", "cron": "0 2 * * 0"})
    return "can't be recorded in the metadata"


def break_read_only(node: RunningNode, port: int) -> str:
    """Stands in for a restart with the setting. tests/system/process has a real one."""
    force_setattr(node.node.config, "read_only", True)
    return "read-only mode is enabled"


def break_split(node: RunningNode, port: int) -> str:
    """Stands in for a restart during a split."""
    force_setattr(node.node.components.runtime._options, "is_read_only", True)
    return "the partitions are being split"


def break_issuers(node: RunningNode, port: int) -> str:
    issuer = {"url": f"http://127.0.0.1:{port}", "audience": "perdure"}
    put(node, "/perdure/access/sources/company", issuer)
    return "the issuer company"


def break_access_file(node: RunningNode, port: int) -> str:
    file = node.node.config.auth.access_file
    assert file is not None
    file.write_text("[keys.shop]\nrole = 'cook'\n")
    made = node.admin("POST", "/perdure/keys", {"name": "shop", "role": "viewer"})
    assert made.status == 201  # the file is read with the register
    return f"the access file {file} can't be used"


def break_audit_log(node: RunningNode, port: int) -> str:
    (folder,) = node.node.config.base_dir.glob("*/audit")
    folder.rename(folder.with_name("moved"))
    folder.touch()
    assert node.admin("DELETE", "/perdure/keys/shop").status == 503
    return f"the audit log in {folder} can't be written"


def break_compaction(node: RunningNode, port: int) -> str:
    for folder in node.node.config.base_dir.glob("*/partitions/*"):
        for number in range(1, 10):  # files where the copies belong
            (folder / f"compacting-{number}").touch()

    def compact() -> list[Any]:
        node.send("/Probe/echo/send", "hello")  # only rewritten tables have space to reclaim
        return node.admin("POST", "/perdure/disk/compact").json()["partitions"]

    wait_for(compact, lambda found: any(each["is_compacting"] for each in found))
    return "can't be compacted"


def break_scrubs(node: RunningNode, port: int) -> str:
    for folder in node.node.config.base_dir.glob("*/partitions/*"):
        for number in range(1, 20):  # files where the copies belong
            (folder / f"compacting-{number}").touch()
    body = {"label": "customer=c1", "compact": True}
    assert node.admin("POST", "/perdure/erasure", body).status == 200
    return "erased data is still in the tables of"


def break_long_journals(node: RunningNode, port: int) -> str:
    invocation = node.send("/Probe/nap/send", 3600)

    async def grow() -> None:
        runtime: Any = node.node.components.runtime
        for local in runtime.partitions:
            ports = local.leader.invoker._ports
            id = parse_invocation_id(invocation)
            ports.long_journals.check(ports.store, "Probe/nap", id, LONG_JOURNAL_ENTRIES)

    node._run(grow())
    return f"Probe/nap has a very long journal: {invocation}"


def break_traces(node: RunningNode, port: int) -> str:
    node.send("/Probe/echo/send", "hello")
    return f"traces can't be exported to http://127.0.0.1:{port}"


BREAK: dict[str, Callable[[RunningNode, int], str]] = {
    "sources": break_sources,
    "paused sources": break_paused_sources,
    "outbox rows": break_outbox_rows,
    "outbox policies": break_outbox_policies,
    "parked": break_parked,
    "hooks": break_hooks,
    "webhooks": break_webhooks,
    "webhook keys": break_webhook_keys,
    "schedules": break_schedules,
    "stream workers": break_stream_workers,
    "workers": break_workers,
    "crash loops": break_crash_loops,
    "reloads": break_reloads,
    "withdrawn versions": break_withdrawn_versions,
    "abandoned steps": break_abandoned_steps,
    "blocked slots": break_blocked_slots,
    "worker clocks": break_worker_clocks,
    "compaction": break_compaction,
    "scrubs": break_scrubs,
    "read-only": break_read_only,
    "split": break_split,
    "long journals": break_long_journals,
    "slow queues": break_slow_queues,
    "audit head": break_audit_head,
    "issuers": break_issuers,
    "access file": break_access_file,
    "traces": break_traces,
    "audit log": break_audit_log,  # the last one, as nothing can be changed after it
}


@pytest.mark.slow
@pytest.mark.parametrize("part", PARTS)
def test_broken_part_is_reported_everywhere(
    node: RunningNode, closed_port: int, part: str, terminal: Terminal
) -> None:
    def warnings() -> int:
        text = request(node.node_url, "GET", "/metrics", b"", {}).body.decode()
        severity = {"split": "critical", "slow queues": "note"}.get(part, "warning")
        found = re.search(rf'^perdure_cluster_problems{{.*"{severity}".*}} (\d+)', text, re.M)
        assert found is not None
        return int(found[1])

    def overview() -> list[str]:
        return [each["what"] for each in node.admin("GET", "/perdure/cluster").json()["problems"]]

    before = warnings()
    words = BREAK[part](node, closed_port)
    wait_for(overview, lambda found: any(words in each for each in found))
    assert warnings() > before or part == "traces"
    at = ("--admin-url", node.admin_url)
    assert words in terminal.type("cluster", "status", *at).out
    shown = terminal.type("doctor", *at).out
    assert words in shown
    assert "/secret" not in shown  # of the hook's URL
