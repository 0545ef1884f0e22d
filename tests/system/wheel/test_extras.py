"""The wheel works in a clean environment, both without extras and with each extra.

The development environment contains every dependency, so only these tests notice a missing one.
"""

import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.compatibility.conformance.server import Server
from tests.support.child_process import ChildProcess
from tests.support.polling import wait_for
from tests.support.ports import free_port, is_listening
from tools.distributions import build, copy_checkout
from tools.environments import install
from tools.repository import ROOT

# For each installation, the modules that its extras must make importable. Extras that add a
# feature to the server are installed together with it.
INSTALLATIONS = {
    "": (),
    "fast": ("uvloop", "perdure.web.zttp_http1", "perdure.web.zttp_http2"),
    "encryption": ("perdure.sdk.serialization.aes_gcm", "cryptography.hazmat.primitives.ciphers"),
    "identity": ("jwt", "cryptography.hazmat.primitives.asymmetric.ed25519"),
    "google-adk": ("perdure.ai.google_adk",),
    "langchain": ("perdure.ai.langgraph", "langchain.agents"),
    "langgraph": ("perdure.ai.langgraph",),
    "openai-agents": ("perdure.ai.openai_agents",),
    "pydantic-ai": ("perdure.ai.pydantic_ai",),
    "server": ("perdure.cli.main", "perdure.cluster.metadata.etcd", "cronsim"),
    "django": ("django", "perdure.django.backend", "perdure.django.handlers"),
    "server,cloud": ("perdure.storage.cloud_store", "obstore.store"),
    "server,kafka": ("perdure.node.sources.kafka", "confluent_kafka.admin"),
    "server,msk": ("perdure.node.sources.aws_msk", "confluent_kafka", "aws_msk_iam_sasl_signer"),
    "server,lambda": ("perdure.node.invoker.aws.aws_lambda", "botocore.session", "zstandard"),
    "server,postgres": ("perdure.node.sources.postgres", "psycopg"),
    "server,s3": ("perdure.storage.s3_store", "boto3.session"),
    "server,sql": ("perdure.admin.sql.execution", "datafusion", "pyarrow"),
    "server,traces": ("perdure.node.tracing.otlp", "perdure.node.tracing.otlp_grpc"),
}
_WITH_OWN_SERVER = ("server", "django")
_TIMEOUT_S = 180.0


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("wheel")
    copy_checkout(folder / "checkout")
    return build("build_wheel", folder / "checkout", folder / "dist")


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A server from the development environment, for installations that only serve handlers."""
    server = Server(tmp_path_factory.mktemp("server"))
    try:
        server.start()
        yield server
    finally:
        server.kill()


def test_every_extra_is_installed() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    installed = {extra for extras in INSTALLATIONS for extra in extras.split(",") if extra}
    assert installed == set(project["optional-dependencies"])


@pytest.mark.long
@pytest.mark.parametrize("extras", INSTALLATIONS, ids=lambda extras: extras or "no extra")
def test_installed_wheel_runs_a_handler(
    extras: str, wheel: Path, server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Keep the checkout out of the new environment, and its bytecode out of the checkout's cache.
    for name in ("PYTHONPATH", "PYTHONPYCACHEPREFIX", "PYTHONDONTWRITEBYTECODE"):
        monkeypatch.delenv(name, raising=False)
    python = install(tmp_path / "venv", sys.executable, f"{wheel}[{extras}]" if extras else wheel)
    shutil.copy(Path(__file__).with_name("program.py"), tmp_path)
    port = free_port()
    url = f"http://127.0.0.1:{port}"

    with ExitStack() as stack:
        if extras in _WITH_OWN_SERVER:
            options = [f"--ingress-address=127.0.0.1:{port}", "--processes=1"]
            options += ["--admin-address=127.0.0.1:0", "--bind-address=127.0.0.1:0"]
            process = _start(stack, python, "up", "program.py", *options)
            _wait(process, lambda: "can be called" in process.log.read_text())
        else:
            process = _start(stack, python, "run", "program.py", f"--port={port}")
            _wait(process, lambda: is_listening(port))
            response = server.admin.register(url)
            assert response.status == 201, response.body
            url = server.ingress.url
        kind = "server" if extras.startswith(_WITH_OWN_SERVER) else "sdk"
        command = [python, "program.py", url, kind, *INSTALLATIONS[extras]]
        done = subprocess.run(
            command, cwd=tmp_path, capture_output=True, text=True, timeout=_TIMEOUT_S
        )
        assert done.returncode == 0, done.stderr + process.log_tail()


def _start(stack: ExitStack, python: Path, *arguments: str) -> ChildProcess:
    folder = python.parents[2]
    command = [str(python.with_name("perdure")), *arguments]
    process = ChildProcess(command, {}, folder / "output.txt", folder)
    process.start()
    stack.callback(process.kill)
    return process


def _wait(process: ChildProcess, is_ready: Callable[[], bool]) -> None:
    wait_for(
        lambda: not process.is_running or is_ready(), what="perdure has started", timeout=_TIMEOUT_S
    )
    assert process.is_running, process.log_tail()
