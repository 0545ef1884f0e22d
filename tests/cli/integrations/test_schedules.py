"""``perdure schedules`` against a node, as people use it."""

import shlex
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from tests.admin.api.running_node import RunningNode
from tests.cli.fake_admin_server import FakeAdminServer
from tests.cli.terminal import Done, Terminal
from tests.support.polling import wait_for

from perdure import Service, SyncClient

probe = Service("Probe", elsewhere=True)


@probe.handler
async def echo(text: str) -> str: ...


FILE = """
[nightly]
call = "Probe/echo"
cron = "0 2 * * *"
zone = "Europe/Berlin"
input = "daily"
catch-up = "2h"

["launch/2090"]
call = "Probe/echo"
input = "go"
at = 2090-01-01T09:00:00Z
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    """A node on which the services of the admin API's tests are registered."""
    server = RunningNode(tmp_path_factory.mktemp("schedules"))
    server.start()
    assert server.admin("POST", "/deployments", {"uri": server.service}).status == 201
    yield server
    server.stop()


@pytest.mark.slow
def test_newcomer_sets_a_nightly_job(terminal: Terminal, node: RunningNode) -> None:
    def type_(*words: str) -> Done:
        done = terminal.type("schedules", *words, "--admin-url", node.admin_url)
        assert done.code == 0, done
        return done

    job = ("--call", "Probe/echo", "--input", '"hi"')
    made = type_("put", "job", "--cron", "30 2 * * *", "--zone", "Europe/Berlin", *job)
    assert len(made.out.splitlines()) == 5
    assert all("02:30:00+0" in line for line in made.out.splitlines())
    assert "Created job" in made.err
    assert type_("next", "job", "--count", "2").out.splitlines() == made.out.splitlines()[:2]
    assert "queued" not in type_("trigger", "job").out
    described = type_("describe", "job").out
    assert "30 2 * * *" in described
    assert "trigger" in described
    type_("pause", "job")
    listed = type_("list", "--prefix", "job").table
    assert listed[1][:4] == ["job", "paused", "Probe/echo", "30 2 * * * Europe/Berlin"]
    type_("resume", "job")
    days = type_("backfill", "job", "--from", "2026-01-05", "--to", "2026-01-07T12:00", "--json")
    assert len(days.json["runs"]) == 3
    type_("remove", "job", "--yes")
    assert type_("list", "--json").json == {"schedules": []}


@pytest.mark.parametrize("status", ["failed", "succeeded"])
def test_describe_says_how_to_find_out_why_a_run_failed(
    terminal: Terminal, admin: FakeAdminServer, status: str
) -> None:
    runs = [{"status": "running", "invocation_id": "inv_3"}]
    runs += [{"status": status, "invocation_id": each} for each in ("inv_2", "inv_1")]
    admin.documents["GET", "/perdure/schedules/job?runs=20"] = (200, {"runs": runs})
    done = terminal.type("schedules", "describe", "job", "--admin-url", admin.url)
    assert done.code == 0
    assert ("perdure invocations describe inv_2" in done.err) == (status == "failed")


@pytest.mark.slow
def test_file_says_what_there_is(terminal: Terminal, node: RunningNode, tmp_path: Path) -> None:
    file = tmp_path / "schedules.toml"
    file.write_text(FILE)

    def apply(*options: str) -> Done:
        return terminal.type(
            "schedules", "apply", str(file), "--admin-url", node.admin_url, *options
        )

    assert apply("--dry-run").table[1:] == [["nightly", "created"], ["launch/2090", "created"]]
    assert apply().table[1:] == [["nightly", "created"], ["launch/2090", "created"]]
    assert apply().table[1:] == [["nightly", "unchanged"], ["launch/2090", "unchanged"]]
    file.write_text(FILE.replace("0 2 * * *", "0 25 * * *").replace("2090-01-01", "2091-01-01"))
    wrong = apply("--prune")
    assert wrong.code != 0
    assert "bad hour" in wrong.err
    file.write_text(FILE[: FILE.index('["launch')])
    assert apply("--prune").table[1:] == [["nightly", "unchanged"], ["launch/2090", "removed"]]
    file.write_text(file.read_text().replace("nightly", "renamed"))
    assert "'nightly' isn't in the file, but also calls Probe/echo" in apply().err
    assert "isn't in the file" not in apply().err


def test_mistakes_have_advice(terminal: Terminal, tmp_path: Path) -> None:
    file = tmp_path / "schedules.toml"
    file.write_text('call = "Probe/echo"\ncron = "@daily"\n')
    done = terminal.type("schedules", "apply", str(file))
    assert "Expected a table such as [call]" in done.err
    done = terminal.type("schedules", "put", "x", "--call", "A/b", "--input", "hello")
    assert "Strings need quotes" in done.err


def test_crontab_is_answered_with_the_formats(terminal: Terminal, tmp_path: Path) -> None:
    file = tmp_path / "crontab"
    file.write_text("0 2 * * * /usr/bin/report\n")
    done = terminal.type("schedules", "apply", str(file))
    assert "must be TOML, or JSON" in done.err
    assert 'cron = "0 2 * * *"' in done.err


def test_catching_up_can_be_disabled(terminal: Terminal, admin: FakeAdminServer) -> None:
    admin.documents["PUT", "/perdure/schedules/job"] = (200, {"change": "created"})
    options = ("--call", "A/b", "--every", "1h", "--catch-up-most", "0")
    terminal.type("schedules", "put", "job", *options, "--json", "--admin-url", admin.url)
    assert admin.bodies == [{"call": "A/b", "every": ["1h"], "zone": "UTC", "catch_up_most": 0}]


def test_backfill_is_forced_on_request(terminal: Terminal, admin: FakeAdminServer) -> None:
    admin.documents["POST", "/perdure/schedules/job/backfill"] = (200, {"runs": []})
    words = ("schedules", "backfill", "job", "--from", "2026-01-01", "--to", "2026-01-02")
    for options in ((), ("--force",)):
        terminal.type(*words, *options, "--admin-url", admin.url)
    assert [body.get("force") for body in admin.bodies] == [None, True]


@pytest.mark.slow
def test_pruning_keeps_what_clients_created(
    terminal: Terminal, node: RunningNode, tmp_path: Path
) -> None:
    def type_(*words: str) -> Done:
        done = terminal.type("schedules", *words, "--admin-url", node.admin_url)
        assert done.code == 0, done
        return done

    def prune(text: str) -> list[str]:
        (file := tmp_path / "schedules.toml").write_text(text)
        type_("apply", str(file), "--prune")
        return [row["name"] for row in type_("list", "--json").json["schedules"]]

    with SyncClient(admin_url=node.admin_url) as client:
        for name in ("acme", "nightly"):
            client.schedules.create(name, "@yearly", echo, "hi")
    for name in ("acme", "manual"):
        type_("put", name, "--call", "Probe/echo", "--input", '"hi"', "--cron", "@monthly")
    assert prune("# nothing") == ["acme", "nightly"]
    assert prune(FILE) == ["acme", "launch/2090", "nightly"]
    assert prune("# nothing") == ["acme"]
    type_("remove", "acme", "--yes")


def test_naive_time_without_a_zone_is_reported(
    terminal: Terminal, admin: FakeAdminServer, tmp_path: Path
) -> None:
    admin.documents["PUT", "/perdure/schedules/job"] = (200, {"change": "created"})
    admin.documents["GET", "/perdure/schedules"] = (200, {"schedules": []})
    (file := tmp_path / "job.toml").write_text('[job]\ncall = "A/b"\nat = 2090-01-01T09:00:00')
    put = ("put", "job", "--call", "A/b", "--at", "2090-01-01T09:00")
    errors = [
        terminal.type("schedules", *words, "--admin-url", admin.url).err
        for words in (("apply", str(file)), put, (*put, "--zone", "UTC"))
    ]
    assert ["read as UTC" in text for text in errors] == [True, True, False]


@pytest.mark.slow
def test_skipped_night_is_mentioned_until_its_command_is_run(
    terminal: Terminal, node: RunningNode
) -> None:
    def type_(*words: str) -> Done:
        done = terminal.type("schedules", *words, "--admin-url", node.admin_url)
        assert done.code == 0, done
        return done

    assert node.admin("POST", "/perdure/services/Probe/handlers/echo/pause", {}).status < 300
    due = (datetime.now(UTC) + timedelta(seconds=4)).strftime("%Y-%m-%dT%H:%M:%S.000Z")
    job = ("--call", "Probe/echo", "--input", '"hi"')
    for name, interval in (("Ann's bill", "1d"), ("poll", "1s")):
        type_("put", name, "--every", interval, "--from", due, *job)
        type_("trigger", name)
    wait_for(lambda: type_("list").out, lambda out: out.count("skipped") == 2)
    assert node.admin("POST", "/perdure/services/Probe/handlers/echo/resume", {}).status < 300

    notice = type_("list").err
    assert notice == type_("describe", "Ann's bill", "--runs", "0").err
    assert "Ann's bill has 1 skipped run" in notice
    assert "poll" not in notice
    listed = type_("list", "--json")
    assert not listed.err
    (gap,) = listed.json["schedules"][0]["gaps"]
    assert (gap["from"], gap["to"], gap["missed"], gap["skipped"]) == (due, due, 0, 1)
    assert f"  {gap['command']}\n" in notice

    (run,) = type_(*shlex.split(gap["command"])[2:], "--json").json["runs"]
    assert (run["planned_at"], run["cause"]) == (due, "backfill")
    assert not type_("list").err
    for name in ("Ann's bill", "poll"):
        type_("remove", name, "--yes")


def test_list_limits_the_commands_after_an_outage(
    terminal: Terminal, admin: FakeAdminServer
) -> None:
    gaps = [{"missed": 2, "skipped": 1, "command": "perdure schedules backfill job"}]
    rows = [{"name": f"job-{number}", "runs": [], "gaps": gaps} for number in range(25)]
    admin.documents["GET", "/perdure/schedules?limit=200&prefix="] = (200, {"schedules": rows})
    done = terminal.type("schedules", "list", "--admin-url", admin.url)
    assert "job-0 has 2 missed and 1 skipped runs" in done.err
    assert done.err.count("perdure schedules backfill") == 20
    assert "missed or skipped runs: 5." in done.err
    assert "backfill" not in done.out


def test_override_and_empty_backfill_are_pointed_out(
    terminal: Terminal, admin: FakeAdminServer
) -> None:
    address = ("--admin-url", admin.url)
    admin.documents["PUT", "/perdure/schedules/job"] = (200, {"overrides_code": True})
    done = terminal.type("schedules", "put", "job", "--call", "A/b", "--every", "1h", *address)
    assert "overrides the schedule in your code" in done.err
    admin.documents["POST", "/perdure/schedules/job/backfill"] = (200, {"runs": []})
    period = ("--from", "2026-01-05", "--to", "2026-01-05")
    assert (
        "start of that day" in terminal.type("schedules", "backfill", "job", *period, *address).err
    )
