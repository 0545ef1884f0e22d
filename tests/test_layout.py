"""The layout is a contract: rooms at the top, one package inside, dependencies downhill only."""

import ast
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from importlib import import_module
from importlib.metadata import distribution
from pathlib import Path

import pytest
from tests.support.syntax import nodes
from tools.repository import PACKAGES, ROOT

import perdure

DOOR = ROOT / "src" / "perdure"

# What a room may import besides itself.
BELOW = {
    "core": set[str](),
    "proto": {"core"},
    "storage": {"core"},
    "engine": {"core", "proto", "storage"},
    "cluster": {"core", "proto", "storage", "web"},
    "web": {"core"},
    "node": {"core", "proto", "storage", "engine", "cluster", "web"},
    "sdk": {"core", "proto", "web"},
    "ai": {"core", "sdk"},
    "admin": {"core", "proto", "storage", "engine", "cluster", "web", "node"},
    "server": {"core", "proto", "storage", "engine", "cluster", "web", "node", "admin"},
    "embed": set(PACKAGES) - {"ai", "cli"},
    "cli": set(PACKAGES) - {"ai"},
}

# The folders and loose modules of a room, top to bottom: each may import those below it.
LAYERS = {
    "server": (
        *("engine_processes", "process", "lock_wait", "process_signals", "local_workers"),
        *("node", "startup", "shutdown", "setup", "first_start", "administration", "ready_info"),
        *("host_process", "engine_process", "machine_config", "machine_status"),
        *("listeners", "admin_socket", "preloading"),
    ),
    "admin": ("metrics", "api", "ui", "maintenance", "sql", "invocation_status"),
    "admin/api": (
        *("application", "unsupported", "dashboard", "erasure", "auth", "cluster", "triggers"),
        *("objects", "flow_control", "deployments", "invocations", "http"),
    ),
    "node": (
        *("node_storage", "bootstrap", "runtime", "ingress"),
        *("streams", "snapshots", "schedules", "sources", "webhooks", "builtin"),
        "workers",
        *("partition", "invoker", "config", "tracing", "registry", "ruleset", "access"),
        "process_setup",
    ),
    "sdk": (
        *("serving", "client", "api", "runtime", "protocol", "serialization"),
        *("retries", "errors", "options", "source_location", "strict_mode", "own_log"),
    ),
    "cluster": ("control", "log", "metadata", "transport", "protocol"),
}

# Former names of modules, which programs may still import. They only pass on the present ones.
FORMER_NAMES = {
    "node/cli/main.py": "perdure.cli.main",
    "sdk/started.py": "perdure.sdk.client.started",
    "sdk/stream_requests.py": "perdure.sdk.api.stream_requests",
}

# Third-party libraries and the only modules that may know them.
FENCES = {
    "lmdb": (
        "storage/kv_store.py",
        "storage/lmdb_build.py",
        "storage/lmdb_rows.py",
        "storage/table_check.py",
    ),
    "zttp": ("web/",),
    "h2": ("web/",),
    "h11": ("web/",),
    "hpack": ("web/",),
    "wsproto": ("web/websocket.py",),
    "uvloop": ("server/process.py", "sdk/serving/command_line.py"),
    "grpc": ("cluster/metadata/etcd.py", "node/tracing/otlp_grpc.py"),
    "pysyncobj": ("cluster/metadata/raft/member.py",),
    "boto3": ("storage/s3_store.py",),
    "botocore": ("node/invoker/aws_lambda.py", "storage/s3_store.py"),
    "zstandard": ("node/invoker/lambda_payload.py", "storage/blocks.py"),
    "cryptography": (
        "sdk/serialization/aes_gcm.py",
        "cluster/transport/certificates.py",
        "node/invoker/request_identity.py",
        "node/bootstrap/own_certificate.py",
        "admin/maintenance/certificates.py",
        "node/webhooks/signatures.py",
        "cli/checks/certificates.py",
        "cli/private_authority.py",
        "sdk/serving/identity.py",
        "storage/encrypted_store.py",
    ),
    "jwt": ("node/access/tokens.py", "node/invoker/request_identity.py", "sdk/serving/identity.py"),
    "confluent_kafka": ("node/sources/kafka.py", "node/sources/kafka_properties.py"),
    "aws_msk_iam_sasl_signer": ("node/sources/aws_msk.py",),
    "psycopg": ("node/sources/postgres.py", "sdk/api/once/psycopg.py"),
    "sqlalchemy": ("sdk/api/once/sqlalchemy.py",),
    "django": (
        "sdk/api/django_connections.py",
        "sdk/api/django_test_connections.py",
        "sdk/api/django_tests.py",
        "sdk/api/once/django.py",
    ),
    "datafusion": ("admin/sql/",),
    "cronsim": ("node/schedules/occurrences.py",),
    "click": ("cli/",),
    "prometheus_client": ("admin/metrics/exposition.py",),
    "opentelemetry": (
        "node/tracing/otlp.py",
        "node/tracing/otlp_http.py",
        "sdk/runtime/tracing.py",
    ),
    "requests": ("node/tracing/otlp_http.py",),
    "rich": ("cli/",),
    "pydantic_ai": ("ai/pydantic_",),
    "agents": ("ai/openai_",),
    "openai": ("ai/openai_",),
    "mcp": ("ai/openai_",),
    "langgraph": ("ai/langgraph",),
    "langchain_core": ("ai/langgraph",),
    "xxhash": ("core/", "storage/", "cluster/"),
}


def _modules(room: str) -> list[Path]:
    return sorted((ROOT / room).rglob("*.py"))


@cache
def _imports(path: Path) -> frozenset[str]:
    found: set[str] = set()
    for item in nodes(path):
        if isinstance(item, ast.Import):
            found.update(alias.name for alias in item.names)
        elif isinstance(item, ast.ImportFrom):
            assert item.level == 0, f"{path}:{item.lineno}: relative import"
            assert item.module is not None
            found.add(item.module)
            if item.module in ("perdure", *(f"perdure.{room}" for room in PACKAGES)):
                found.update(f"{item.module}.{alias.name}" for alias in item.names)
    return frozenset(found)


def test_door_links_every_room() -> None:
    for room in PACKAGES:
        link = DOOR / room
        assert link.is_symlink() or (link / "__init__.py").is_file(), f"make links: {room}"
        assert link.resolve() == ROOT / room, f"src/perdure/{room} must link to {room}/"
        assert (ROOT / room / "__init__.py").is_file()
    assert Path(perdure.__file__).resolve() == DOOR / "__init__.py"


def test_door_holds_nothing_else() -> None:
    own = {
        "__init__.py",
        "__main__.py",
        "django",
        "streams.py",
        "sync.py",
        "testing.py",
        "py.typed",
        "__pycache__",
    }
    assert {item.name for item in DOOR.iterdir()} - own == set(PACKAGES)


def test_every_folder_with_modules_is_a_package() -> None:
    for room in PACKAGES:
        for path in _modules(room):
            assert (path.parent / "__init__.py").is_file(), f"{path.parent} has no __init__.py"


def test_every_room_has_its_imports_listed() -> None:
    assert set(BELOW) == set(PACKAGES)


def test_rooms_are_imported_by_their_full_name() -> None:
    """A bare ``import core`` would be a second copy of the module."""
    for top in (*PACKAGES, "tests", "bench", "examples"):
        for path in _modules(top):
            bare = {name.split(".")[0] for name in _imports(path)} & set(PACKAGES)
            bare -= {each.stem for each in path.parent.glob("*.py")}  # as `web.py` of an example
            assert not bare, f"{path}: import perdure.{min(bare)}"


@pytest.mark.parametrize("room", PACKAGES)
def test_dependencies_run_downhill(room: str) -> None:
    allowed = BELOW[room] | {room}
    for path in _modules(room):
        if path.relative_to(ROOT).as_posix() in FORMER_NAMES:
            continue
        for name in _imports(path):
            head, _, rest = name.partition(".")
            if head == "perdure" and rest:
                target = rest.split(".")[0]
                assert target in allowed, f"{path}: {room} may not import {name}"


def test_django_app_needs_only_the_sdk() -> None:
    for path in (DOOR / "django").rglob("*.py"):
        rooms = {name.split(".")[1] for name in _imports(path) if name.startswith("perdure.")}
        assert rooms <= {"core", "django", "sdk"}, f"{path} imports {sorted(rooms)}"


@pytest.mark.parametrize("room", LAYERS)
def test_folders_import_downwards_only(room: str) -> None:
    layers, package = LAYERS[room], f"perdure.{room.replace('/', '.')}."
    for path in _modules(room):
        if path.parent == ROOT / room and path.name == "__init__.py":
            continue
        if path.parent == ROOT / "node/cli" or path.relative_to(ROOT).as_posix() in FORMER_NAMES:
            continue
        folder = path.relative_to(ROOT / room).parts[0].removesuffix(".py")
        if folder == "openapi":  # it describes all routes, and one route serves a document
            continue
        assert folder in layers, f"{path}: add {folder} to LAYERS"
        below = layers[layers.index(folder) :]
        for name in _imports(path):
            if name.startswith(package) and not name.startswith(f"{package}openapi"):
                target = name.removeprefix(package).partition(".")[0]
                assert target in below, f"{path}: {folder} is below {target}, yet imports {name}"


def test_sdk_has_no_import_cycles_at_run_time() -> None:
    """Imports inside functions count too, so that a cycle can't hide there."""
    names = {
        f"perdure.{'.'.join(path.relative_to(ROOT).with_suffix('').parts)}": path
        for path in _modules("sdk")
    }
    graph = {name: set(_run_time_imports(nodes(path)[0])) for name, path in names.items()}
    TopologicalSorter(graph).prepare()  # raises CycleError


def _run_time_imports(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.ImportFrom):
        yield from (node.module, *(f"{node.module}.{alias.name}" for alias in node.names))
    elif not (isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"):
        for child in ast.iter_child_nodes(node):
            yield from _run_time_imports(child)


def test_codecs_come_from_one_entry_point() -> None:
    for path in _modules("sdk"):
        if path.parent.name != "serialization":
            assert "perdure.sdk.serialization.types" not in _imports(path), f"{path}: use codec_for"


@pytest.mark.parametrize("former", FORMER_NAMES)
def test_former_names_pass_on_the_present_ones(former: str) -> None:
    former_module = import_module("perdure." + former.removesuffix(".py").replace("/", "."))
    present_module = import_module(FORMER_NAMES[former])
    assert former_module.__all__
    for name in former_module.__all__:
        assert getattr(former_module, name) is getattr(present_module, name)


@pytest.mark.parametrize("library", FENCES)
def test_libraries_stay_behind_their_fence(library: str) -> None:
    for room in PACKAGES:
        for path in _modules(room):
            name = path.relative_to(ROOT).as_posix()
            if any(imported.split(".")[0] == library for imported in _imports(path)):
                assert name.startswith(FENCES[library]), f"{name} imports {library}"


def test_distribution_owns_one_name() -> None:
    owned = distribution("perdure").read_text("top_level.txt")
    assert owned is not None
    assert owned.split() == ["perdure"]
