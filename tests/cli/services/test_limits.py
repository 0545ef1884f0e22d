"""``perdure limits``: its requests to a node, and its output."""

from tests.cli.fake_admin_server import FakeAdminServer
from tests.cli.terminal import Terminal

from perdure.cli import exit_codes
from perdure.core.pool_names import as_name

RULE = {
    "pattern": "acme/*",
    "concurrency": 2,
    "disabled": False,
    "version": 1,
    "modified_at": "2026-01-01T00:00:00.000Z",
}


def test_rules_are_set_listed_and_removed(terminal: Terminal, admin: FakeAdminServer) -> None:
    address = ("--admin-url", admin.url)
    admin.documents["PUT", "/perdure/limits"] = (200, RULE)
    done = terminal.type("limits", "set", "acme/*", "--concurrency", "2", *address)
    assert done.table[1][:3] == ["acme/*", "2", "active"]
    admin.documents["GET", "/perdure/limits"] = (200, {"rules": [RULE], "pools": []})
    listed = terminal.type("limits", "list", "--json", *address).json
    assert listed == {"rules": [RULE], "members": []}
    admin.documents["DELETE", "/perdure/limits?pattern=acme%2F%2A"] = (204, None)
    assert "removed acme/*" in terminal.type("limits", "remove", "acme/*", *address).out


def test_limit_is_said_in_one_way(terminal: Terminal) -> None:
    for options in ((), ("--unlimited", "--concurrency", "1"), ("--rate", ""), ("--idle", " ")):
        done = terminal.type("limits", "set", "acme", *options)
        assert done.code == exit_codes.USAGE


def test_use_of_a_scope_is_shown(terminal: Terminal, admin: FakeAdminServer) -> None:
    pool = {"pool": "acme", "running": 2, "waiting": 7, "limit": 2, "rule": "*"}
    found = {"rules": [], "pools": [pool], "missing": [3]}
    admin.documents["GET", "/perdure/limits?scope=acme"] = (200, found)
    done = terminal.type("limits", "show", "acme", "--admin-url", admin.url)
    assert done.table[1] == ["acme", "2", "2", "7", "*", "-"]
    assert "no leader" in done.err


def test_reason_of_waiting_calls_is_shown(terminal: Terminal, admin: FakeAdminServer) -> None:
    pool = {"pool": "@ai/acme", "running": 2, "waiting": 7, "limit": 2, "waits_for": "@ai"}
    late = {**pool, "next_at": "2026-01-01T00:00:00.000Z"}
    pools = [pool, late, {**late, "is_held": True}]
    admin.documents["GET", "/perdure/limits"] = (200, {"rules": [], "pools": pools})
    _, one, two, three = terminal.type("limits", "show", "--admin-url", admin.url).table
    assert one[-1] == "a slot in @ai"
    assert two[-1] == "the rate of @ai, until 2026-01-01T00:00:00.000Z"
    assert three[-1] == "a hold on @ai (RetryLater), until 2026-01-01T00:00:00.000Z"


def test_input_templates_warn_about_encryption(terminal: Terminal, admin: FakeAdminServer) -> None:
    def warns(*words: str) -> bool:
        return "encrypted" in terminal.type("limits", *words, "--admin-url", admin.url).err

    member = {"handlers": "A/*", "pool": "@ai/{input:/tenant}"}
    admin.documents["PUT", "/perdure/limits/members"] = (200, member)
    admin.documents["PUT", "/perdure/gatherings/A/b"] = (200, {})
    assert warns("join", "A/*", member["pool"])
    assert warns("gather", "A/b", "--quiet", "1s", "--by", "{input:/doc}")
    assert not warns("join", "A/*", "@ai/{key}")
    for tenant in ("acme", "none"):
        pools = [{"pool": f"@ai/{tenant}", "running": 1, "waiting": 0}]
        admin.documents["GET", "/perdure/limits"] = (200, {"members": [member], "pools": pools})
        assert warns("show") == (tenant == "none")


def test_all_fields_of_a_rule_are_sent(terminal: Terminal, admin: FakeAdminServer) -> None:
    fields = {"rate": "300/1m", "burst": 20, "queue": 0, "weight": 3, "rank": 9, "idle": "30s"}
    admin.documents["PUT", "/perdure/limits"] = (200, {**RULE, **fields})
    options = [word for name, value in fields.items() for word in (f"--{name}", str(value))]
    done = terminal.type("limits", "set", "@ai", *options, "--admin-url", admin.url)
    assert admin.bodies[-1] == {"pattern": "@ai", "disabled": False, **fields}
    assert done.table[1][3:6] == ["300/1m, burst 20", "0", "weight 3, rank 9, idle 30s"]


def test_handlers_join_and_leave_a_pool(terminal: Terminal, admin: FakeAdminServer) -> None:
    address = ("--admin-url", admin.url)
    member = {"handlers": "Agent/*", "pool": "@ai/{key}", "urgency": 0, "disabled": False}
    admin.documents["PUT", "/perdure/limits/members"] = (200, member)
    done = terminal.type("limits", "join", "Agent/*", "@ai/{key}", "--urgency", "0", *address)
    assert admin.bodies[-1] == member
    assert done.table[1] == ["Agent/*", "@ai/{key}", "0", "active"]
    admin.documents["GET", "/perdure/limits"] = (200, {"rules": [], "members": [member]})
    assert "Agent/*" in terminal.type("limits", "list", *address).out
    left = "/perdure/limits/members?handlers=Agent%2F%2A&pool=%40ai"
    admin.documents["DELETE", left] = (204, None)
    assert "Agent/* left @ai" in terminal.type("limits", "leave", "Agent/*", "@ai", *address).out


def test_hashed_pool_is_shown_as_typed(terminal: Terminal, admin: FakeAdminServer) -> None:
    pools = [{"pool": f"@ai/{as_name('a@b')}", "running": 1, "waiting": 0}]
    admin.documents["GET", "/perdure/limits?scope=%40ai%2Fa%40b"] = (200, {"pools": pools})
    words = ("limits", "show", "@ai/a@b", "--admin-url", admin.url)
    assert terminal.type(*words).table[1][0] == "@ai/a@b"
    assert terminal.type(*words, "--json").json["pools"] == pools
