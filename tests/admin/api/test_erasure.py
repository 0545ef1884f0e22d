"""Erasure on a single node: planted text leaves the data directory and the snapshots."""

import os
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace
from tests.admin.api.running_node import RunningNode
from tests.cli.terminal import Terminal
from tests.support.planted_text import files_with
from tests.support.polling import wait_for

from perdure.admin.api.dashboard import overview
from perdure.admin.api.erasure import erase as erasure
from perdure.admin.api.erasure import searches
from perdure.admin.api.http.job_registry import JobFailure
from perdure.admin.problems import scrub_progress
from perdure.core.ids import format_invocation_id
from perdure.core.limits import ADMIN_BODY_BYTES_MAX
from perdure.node.config.model import Config
from perdure.node.upkeep import scrubber

STREET, CUSTOMER = "17 Example Street", "cust-4711"
LABEL = {"x-perdure-labels": f"customer={CUSTOMER}"}
AT = "/perdure/erasure"


@pytest.fixture
def node(tmp_path: Path) -> Iterator[RunningNode]:
    def configure(config: Config) -> Config:
        destination = (tmp_path / "snapshots").as_uri()
        return replace(config, snapshots=replace(config.snapshots, destination=destination))

    server = RunningNode(tmp_path / "data", configure=configure)
    server.start()
    try:
        assert server.admin("POST", "/deployments", {"uri": server.service}).status == 201
        yield server
    finally:
        server.stop()


@pytest.mark.long
def test_objects_in_one_erasure_share_the_reads_of_all_invocations(
    node: RunningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count_reads(keys: list[str], *, dry_run: bool = False) -> int:
        """Erases the objects, and returns how often an unrelated invocation was read."""
        read_ids.clear()
        objects = [{"service": "Keyed", "key": key} for key in keys]
        report = node.admin("POST", AT, {"objects": objects, "dry_run": dry_run}).json()
        assert (report["invocations"], report["failures"]) == (len(keys), [])
        return read_ids.count(ids["other"])

    def record_page(search, table):
        rows = read_page(search, table)
        if table is search.store.invocations:
            read_ids.extend(format_invocation_id(id) for id, _ in rows)
        return rows

    ids = {key: node.send(f"/Keyed/{key}/put/send", STREET) for key in (*"abcde", "other")}
    for id in ids.values():
        node.wait_status(id, "completed")
    read_ids, read_page = list[str](), searches._read_page
    monkeypatch.setattr(searches, "_read_page", record_page)
    assert count_reads([*"abcde"], dry_run=True) == 1
    assert count_reads(["a"]) == count_reads([*"bcde"]) == 2


@pytest.mark.long
def test_erased_text_leaves_every_file(
    node: RunningNode,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def perdure(*arguments: str):
        return Terminal(capsys, monkeypatch).type(*arguments, "--admin-url", node.admin_url)

    # Unchanged rows of others keep an incremental snapshot's pack in use.
    others = [node.send(f"/Keyed/k{n}/put/send", os.urandom(20_000).hex()) for n in range(12)]
    for id in (
        *others,
        node.send("/Probe/ask/send", STREET, **LABEL),
        node.send(f"/Keyed/{CUSTOMER}/put/send", STREET),
        node.send("/Keyed/shared/put/send", "stock", **LABEL),
    ):
        node.wait_status(id, "completed")
    node.wait_status(node.send(f"/Keyed/{CUSTOMER}/hold/send"), "running")
    node.send(f"/Keyed/{CUSTOMER}/put/send", STREET)
    for _ in range(650):  # more than a page in some partition
        node.send("/Probe/echo/send?delay=1h", STREET, **LABEL)
    job = {"verb": "start", "filter": {"service": "Keyed", "key": CUSTOMER}}
    assert node.admin("POST", "/perdure/jobs", job).status == 201
    assert node.admin("POST", "/perdure/snapshots").status == 200
    before = " ".join(files_with(CUSTOMER, tmp_path))
    assert all(place in before for place in ("/wal/", "/partitions/", "/audit/", "/packs/"))

    erase = ("erase", "--label", f"customer={CUSTOMER}", "--object", f"Keyed/{CUSTOMER}", "--yes")
    matches = perdure(*erase, "--dry-run", "--json").json["invocations"]
    assert f"{matches} invocations, plus any descendants" in perdure(*erase, "--dry-run").out
    report = perdure(*erase, "--json").json
    assert report["invocations"] == matches >= 655
    assert report["kept_objects"] == [{"service": "Keyed", "key": "shared", "scope": ""}]
    assert (report["kept_callers"], report["failures"]) == ([], [])
    pending = report["files"]["pending"]
    assert pending["tables"] == pending["log"] < pending["snapshots"]
    status = perdure("erase", "--status")
    assert (status.code, status.out.count("pending until about")) == (1, 3)
    assert CUSTOMER not in node.admin("GET", "/perdure/jobs").body.decode()

    done = perdure(*erase, "--compact", "--timeout", "60s")
    assert (done.code, done.out.count("clean")) == (0, 3), done
    assert files_with(STREET, tmp_path) == files_with(CUSTOMER, tmp_path) == []
    assert perdure("audit", "verify").code == 0
    assert perdure("erase", "--status").code == 0
    listed = node.admin("GET", "/perdure/invocations").json()["invocations"]
    assert sorted(row["id"] for row in listed) == sorted(others)
    assert node.call("/Keyed/shared/peek").json() == "stock"
    destination = (tmp_path / "snapshots").as_uri()
    verified = Terminal(capsys, monkeypatch).type(
        "snapshots", "verify", "--destination", destination
    )
    assert verified.code == 0, verified


@pytest.mark.long
def test_keys_of_labelled_workflows_are_redacted(node: RunningNode, tmp_path: Path) -> None:
    node.send("/Flow/ep-erased/run/send", **LABEL)
    node.send("/Flow/ep-kept/run/send")
    for selected in ({"key": "ep-erased"}, {"key": "ep-kept"}, {"label": f"customer={CUSTOMER}"}):
        job = {"verb": "start", "filter": {"service": "Flow", **selected}}
        assert node.admin("POST", "/perdure/jobs", job).status == 201
    assert node.admin("POST", AT, {"label": f"customer={CUSTOMER}", "compact": True}).status == 200
    wait_for(lambda: node.admin("GET", AT).json(), lambda found: not found["pending"])
    assert files_with("ep-erased", tmp_path) == []
    assert "/audit/" in " ".join(files_with("ep-kept", tmp_path))
    jobs = node.admin("GET", "/perdure/jobs").body.decode()
    assert [text in jobs for text in ("ep-erased", CUSTOMER, "ep-kept")] == [False, False, True]


@pytest.mark.slow
def test_erased_error_leaves_the_overview_and_jobs(node: RunningNode, monkeypatch) -> None:
    monkeypatch.setattr(overview, "OVERVIEW_SHARED_MS", 3_600_000)
    node.wait_status(node.send("/Probe/trip/send", **LABEL), "backing-off")
    assert b"tripped" in node.admin("GET", "/perdure/overview").body
    node.admin("POST", "/perdure/jobs", {"verb": "start", "filter": {"service": "Flow"}})
    (job,) = node.node.administration.context.jobs.jobs.values()
    job.status.failures.append(JobFailure(reason=f"Flow/{CUSTOMER} is in use", count=1, example=""))
    assert node.admin("POST", AT, {"label": f"customer={CUSTOMER}"}).status == 200
    assert b"tripped" not in node.admin("GET", "/perdure/overview").body
    assert CUSTOMER.encode() not in node.admin("GET", "/perdure/jobs").body


def test_many_keys_are_sent_in_requests_that_fit() -> None:
    keys = {f"episode-{number:030}" for number in range(100_000)}
    parts = [*erasure._split(keys)]
    assert {key for part in parts for key in part.values} == keys
    assert max(len(msgspec.json.encode(part)) for part in parts) < ADMIN_BODY_BYTES_MAX


@pytest.mark.slow
def test_unlabelled_caller_is_reported(node: RunningNode) -> None:
    caller = node.send("/Probe/relay/send", CUSTOMER)
    node.wait_status(caller, "completed")
    other_scope = {"objects": [{"service": "Keyed", "key": CUSTOMER, "scope": "other"}]}
    assert node.admin("POST", AT, other_scope).json()["invocations"] == 0
    report = node.admin("POST", AT, {"objects": [{"service": "Keyed", "key": CUSTOMER}]}).json()
    assert (report["invocations"], report["kept_callers"]) == (1, [caller])
    assert node.call(f"/Keyed/{CUSTOMER}/peek").body in (b"", b"null")


@pytest.mark.long
def test_scrub_continues_after_a_crash(tmp_path: Path) -> None:
    first = RunningNode(tmp_path)
    first.start()
    try:
        first.admin("POST", "/deployments", {"uri": first.service})
        first.wait_status(first.send("/Probe/echo/send", STREET, **LABEL), "completed")
        body = {"label": f"customer={CUSTOMER}", "compact": True}
        assert first.admin("POST", AT, body).json()["files"]["pending"]
    finally:
        first.stop()
    for is_scrubbed in (False, True):
        node = RunningNode(tmp_path)
        node.start()
        try:
            assert not (is_scrubbed and node.admin("GET", AT).json()["pending"])
            wait_for(lambda n=node: n.admin("GET", AT).json(), lambda found: not found["pending"])
            assert files_with(STREET, tmp_path) == files_with(CUSTOMER, tmp_path) == []
        finally:
            node.stop()


@pytest.mark.slow
def test_idle_node_scrubs_without_being_forced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def configure(config: Config) -> Config:
        destination = (tmp_path / "snapshots").as_uri()
        often = replace(config.snapshots, destination=destination, interval_ms=1000)
        return replace(config, snapshots=often)

    monkeypatch.setattr(erasure, "SCRUB_DELAY_MS", 500)
    monkeypatch.setattr(scrubber, "SCRUB_PAUSE_MS_MAX", 1000)
    node = RunningNode(tmp_path / "data", configure=configure)
    node.start()
    try:
        node.admin("POST", "/deployments", {"uri": node.service})
        node.wait_status(node.send("/Probe/echo/send", STREET, **LABEL), "completed")
        wait_for(lambda: files_with(STREET, tmp_path / "snapshots"), bool)
        assert node.admin("POST", AT, {"label": f"customer={CUSTOMER}"}).status == 200
        wait_for(lambda: node.admin("GET", AT).json(), lambda found: not found["pending"])
        assert files_with(STREET, tmp_path) == []
    finally:
        node.stop()


@pytest.mark.parametrize("body", [{}, {"label": "customer"}, {"label": "customer="}])
def test_erasure_needs_a_selection(empty_node: RunningNode, body: object) -> None:
    assert empty_node.admin("POST", AT, body).status == 400


def test_compact_warns_about_snapshots_before_it_asks(
    empty_node: RunningNode, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    erase = ("erase", "--label", "customer=c1", "--compact", "--admin-url", empty_node.admin_url)
    for answer in ("n\n", None):
        done = Terminal(capsys, monkeypatch).type(*erase, answer=answer)
        assert done.code != 0
        assert "replaces all snapshots" in done.err.partition("Permanently erase")[0]
    assert not empty_node.admin("GET", AT).json()["pending"]


@pytest.mark.slow
def test_overdue_scrub_is_a_problem(node: RunningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    def problems() -> str:
        return str(node.admin("GET", "/perdure/cluster").json()["problems"])

    monkeypatch.setattr(erasure, "SCRUB_DELAY_MS", 1)
    assert node.admin("POST", "/perdure/snapshots").status == 200
    assert node.admin("POST", AT, {"label": f"customer={CUSTOMER}"}).status == 200
    wait_for(lambda: [*node.admin("GET", AT).json()["pending"]], ["snapshots"].__eq__)
    assert "erased data" not in problems()
    monkeypatch.setattr(scrub_progress, "estimate_wait_ms", lambda *_: 1)
    monkeypatch.setattr(scrub_progress, "SCRUB_OVERDUE_MS", 0)
    wait_for(problems, lambda found: "erased data is still in the snapshots" in found)
    assert node.admin("GET", AT).json()["pending"] == {"snapshots": None}
