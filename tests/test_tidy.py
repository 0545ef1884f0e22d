"""Rules of docs/STYLE.md that neither the linter nor the type checker can check.

Each test lists all breaches of one rule.
"""

import ast
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import pytest
from tests.support.syntax import nodes
from tools.repository import ROOT, SOURCES

FUNCTION_LINES_MAX = 60

# Modules that decide. They have no effects.
PURE = (
    "core/durations.py",
    "core/errors.py",
    "core/hashing.py",
    "core/ids.py",
    "core/invariant.py",
    "core/labels.py",
    "core/limits.py",
    "core/retry.py",
    "core/summary.py",
    "core/variables.py",
    "node/config/ignored_settings.py",
    "node/config/modes.py",
    "node/workers/crash_loops.py",
    "node/runtime/compaction_policy.py",
    "proto/",
    "storage/wal_format.py",
    "engine/",
    "cluster/protocol/",
    "web/read_coalescing.py",
    "node/workers/registration.py",
    "node/workers/ownership.py",
    "node/workers/retirement.py",
    "node/workers/stand_ins.py",
    "node/registry/digests.py",
    "node/registry/rerun_options.py",
    "node/registry/call_options.py",
    "node/registry/calls.py",
    "node/registry/templates.py",
    "node/ingress/awakeables.py",
    "node/ingress/content_types.py",
    "node/ingress/delays.py",
    "node/ingress/event_stream.py",
    "node/snapshots/row_chunks.py",
    "node/streams/follower_split.py",
    "node/streams/item_reader.py",
    "node/streams/requests.py",
    "node/streams/offsets.py",
    "node/streams/stream_patterns.py",
    "node/streams/subscription_state.py",
    "node/ingress/routes.py",
    "node/ingress/invoke_request.py",
    "node/ingress/request_stats.py",
    "node/ingress/invocation_targets.py",
    "node/ruleset/named_entries.py",
    "node/ruleset/ranks.py",
    "node/ruleset/register.py",
    "node/ruleset/rules.py",
    "node/registry/memberships.py",
    "node/sources/edits.py",
    "node/sources/outbox_rows.py",
    "node/sources/statistics.py",
    "node/webhooks/hooks.py",
    "node/webhooks/inbound.py",
    "node/webhooks/signatures.py",
    "node/webhooks/statistics.py",
    "node/invoker/attempt_protocol.py",
    "node/invoker/lambda_payload.py",
    "node/invoker/retries.py",
    "node/invoker/attempt_stats.py",
    "node/invoker/command_validation.py",
    "admin/ui/bundler.py",
    "node/access/browser_sign_in.py",
    "node/access/caller.py",
    "node/access/authenticator.py",
    "node/access/keys.py",
    "node/access/register.py",
    "node/access/audit_aggregation.py",
    "node/access/permissions.py",
    "node/access/sessions.py",
    "node/access/unidentified_callers.py",
    "node/access/rules.py",
    "node/access/throttle.py",
    "admin/api/openapi/admin_document.py",
    "admin/api/openapi/schema_names.py",
    "admin/api/invocations/cancel_reasons.py",
    "admin/api/invocations/code_moves.py",
    "admin/api/invocations/invocation_json.py",
    "admin/api/http/audit_target.py",
    "admin/api/openapi/service_document.py",
    "admin/api/cluster/cluster_json.py",
    "admin/api/cluster/status_merge.py",
    "admin/maintenance/problem_groups.py",
    "admin/maintenance/restart_safety.py",
    "admin/api/cluster/log_json.py",
    "admin/api/cluster/metadata_json.py",
    "admin/api/http/routes.py",
    "admin/api/cluster/snapshot_json.py",
    "admin/api/deployments/deployment_json.py",
    "admin/sql/key_ranges.py",
    "admin/sql/schema.py",
    "admin/sql/journal_json.py",
    "admin/sql/invocation_columns.py",
    "admin/sql/json_operators.py",
    "admin/sql/table_sources.py",
    "admin/sql/value_formatting.py",
    "node/registry/discovery_protocol.py",
    "admin/metrics/health.py",
    "admin/metrics/collector.py",
    "admin/metrics/metric_types.py",
    "admin/metrics/node_statistics.py",
    "admin/metrics/node_metrics.py",
    "admin/metrics/stream_metrics.py",
    "node/tracing/attempt_spans.py",
    "node/tracing/spans.py",
    "node/tracing/tracer.py",
    "node/registry/catalogue.py",
    "node/registry/edits.py",
    "node/registry/manifest.py",
    "node/registry/model.py",
    "web/h11_codec.py",
    "web/proxy_settings.py",
    "web/h2_codec.py",
    "web/send_buffer.py",
    "web/zttp_events.py",
    "web/zttp_http1.py",
    "web/zttp_http2.py",
)
EFFECTS = frozenset(
    [
        "asyncio",
        "boto3",
        "grpc",
        "lmdb",
        "os",
        "random",
        "select",
        "selectors",
        "signal",
        "socket",
        "ssl",
        "subprocess",
        "threading",
        "time",
        "uuid",
        "datetime",
    ]
)
# The only modules that read clocks, draw random numbers and start threads. Timers of the event loop
# are allowed everywhere, because a simulated loop has its own time. ``embed`` runs
# nodes in processes, threads and virtual time of its own.
PORTS = ("core/clock.py", "core/entropy.py", "core/executor.py")
SYSTEM_CALLS = frozenset(
    {
        ("time", "time"),
        ("time", "time_ns"),
        ("time", "monotonic"),
        ("time", "monotonic_ns"),
        ("time", "perf_counter"),
        ("time", "sleep"),
        ("datetime", "now"),
        ("datetime", "utcnow"),
        ("date", "today"),
        ("uuid", "uuid1"),
        ("uuid", "uuid4"),
        ("random", "random"),
        ("random", "Random"),
        ("random", "randrange"),
        ("random", "choice"),
        ("os", "urandom"),
        ("secrets", "token_bytes"),
        ("secrets", "token_hex"),
        ("asyncio", "to_thread"),
        ("threading", "Thread"),
    }
)


class Module(NamedTuple):
    """A parsed Python file. ``nodes``: its syntax tree in any order."""

    name: str
    text: str
    tree: ast.Module
    nodes: list[ast.AST]


def parse_modules(*folders: str) -> list[Module]:
    """Parses the Python files below folders, without generated ones."""
    found = []
    for folder in folders:
        for path in sorted((ROOT / folder).rglob("*.py")):
            if "_pb2" in path.name or "node_modules" in path.parts:
                continue
            tree, *others = nodes(path)
            assert isinstance(tree, ast.Module)
            name = path.relative_to(ROOT).as_posix()
            found.append(Module(name, path.read_text(), tree, [tree, *others]))
    return found


@pytest.fixture(scope="module")
def source() -> list[Module]:
    return parse_modules(*SOURCES)


@pytest.fixture(scope="module")
def tests() -> list[Module]:
    return parse_modules("tests")


def report(breaches: Iterable[str]) -> None:
    """Fails if there are breaches, with all of them."""
    found = list(breaches)
    assert not found, "\n" + "\n".join(found)


def test_modules_have_a_docstring(source: list[Module], tests: list[Module]) -> None:
    report(
        f"{module.name}: say in a sentence what this module is for"
        for module in (*source, *tests)
        if not ast.get_docstring(module.tree) and module.text
    )


def test_functions_are_short(source: list[Module], tests: list[Module]) -> None:
    def breaches() -> Iterator[str]:
        for module in (*source, *tests):
            for item in module.nodes:
                if isinstance(item, ast.FunctionDef | ast.AsyncFunctionDef) and item.end_lineno:
                    length = item.end_lineno - item.lineno + 1
                    if length > FUNCTION_LINES_MAX and not _is_table(item):
                        yield f"{module.name}:{item.lineno} {item.name}: {length} lines"

    report(breaches())


def _is_table(function: ast.FunctionDef | ast.AsyncFunctionDef) -> bool:
    """Returns whether a function is one ``match`` that has a single statement for each case."""
    match function.body[ast.get_docstring(function) is not None :]:
        case [ast.Match(cases=cases)] | [ast.Match(cases=cases), ast.Return()]:
            return all(len(case.body) == 1 for case in cases)
        case _:
            return False


def test_pure_modules_exist(source: list[Module]) -> None:
    names = [module.name for module in source]
    report(
        f"{prefix} doesn't exist: adjust PURE"
        for prefix in PURE
        if not any(name.startswith(prefix) for name in names)
    )


def test_pure_modules_have_no_effects(source: list[Module]) -> None:
    def breaches() -> Iterator[str]:
        for module in source:
            if not module.name.startswith(PURE):
                continue
            for item in module.nodes:
                if isinstance(item, ast.Import):
                    imported = [alias.name for alias in item.names]
                elif isinstance(item, ast.ImportFrom):
                    imported = [item.module or ""]
                elif isinstance(item, ast.AsyncFunctionDef | ast.Await):
                    yield f"{module.name}:{item.lineno}: a pure module can't wait"
                    continue
                else:
                    continue
                for library in imported:
                    if library.split(".")[0] in EFFECTS:
                        yield f"{module.name}:{item.lineno}: a pure module can't import {library}"

    report(breaches())


def test_time_randomness_and_threads_come_from_core(source: list[Module]) -> None:
    def breaches() -> Iterator[str]:
        for module in source:
            if module.name in PORTS or module.name.startswith("embed/"):
                continue
            for item in module.nodes:
                if isinstance(item, ast.Attribute) and isinstance(item.value, ast.Name):
                    used = (item.value.id, item.attr)
                    if used in SYSTEM_CALLS:
                        yield f"{module.name}:{item.lineno}: use {PORTS}, not {'.'.join(used)}"

    report(breaches())


def test_broad_excepts_are_bulkheads(source: list[Module]) -> None:
    def breaches() -> Iterator[str]:
        for module in source:
            lines = module.text.splitlines()
            for item in module.nodes:
                if not isinstance(item, ast.ExceptHandler) or not _is_broad(item.type):
                    continue
                if item.type is not None and ast.unparse(item.body[-1]) == "raise":
                    continue
                comment = lines[item.lineno - 1].partition("#")[2].strip()
                if item.type is None or not comment.startswith("bulkhead: "):
                    yield f"{module.name}:{item.lineno}: name the exception, or the bulkhead"

    report(breaches())


def _is_broad(kind: ast.expr | None) -> bool:
    match kind:
        case None:
            return True
        case ast.Name():
            return kind.id in ("Exception", "BaseException")
        case ast.Tuple():
            return any(_is_broad(item) for item in kind.elts)
        case _:
            return False


def test_todo_comments_name_an_issue(source: list[Module]) -> None:
    report(
        f"{module.name}:{number}: name the issue"
        for module in source
        for number, line in enumerate(module.text.splitlines(), 1)
        if "TODO" in line and "#" not in line.split("TODO", 1)[1]
    )


def test_tests_sleep_only_while_polling(tests: list[Module]) -> None:
    """A sleep outside a loop guesses how long something takes, which makes a test flaky."""

    def breaches() -> Iterator[str]:
        for module in tests:
            if "time.sleep" not in module.text:
                continue
            loops = [item for item in module.nodes if isinstance(item, ast.While | ast.For)]
            in_loops = {item for loop in loops for item in ast.walk(loop)}
            for item in module.nodes:
                if not isinstance(item, ast.Call) or item in in_loops:
                    continue
                if ast.unparse(item.func) == "time.sleep":
                    yield f"{module.name}:{item.lineno}: poll for a condition instead of sleeping"

    report(breaches())
