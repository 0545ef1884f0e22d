"""The reasons that a starting node logs while it waits for others."""

import asyncio
import re
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace
from tests.cluster.metadata.three_members import ManualClock
from tests.cluster.transport.certificates import Authority
from tests.node.bootstrap.bootstrap_harness import make_bootstrap, make_config

from perdure.core.clock import SystemClock
from perdure.core.errors import MetadataUnavailable
from perdure.node.bootstrap.own_certificate import find_certificate_fault
from perdure.node.bootstrap.wait_reasons import WaitReasons, WaitReporter
from perdure.node.config.model import Config


def with_secret(config: Config, folder: Path, secret: str) -> Config:
    file = folder / f"{config.node_name}.secret"
    file.write_text(secret)
    return replace(config, cluster=replace(config.cluster, secret_file=file))


@pytest.mark.parametrize(
    ("secret", "reason"),
    [
        ("another secret of some length", "n2 at 127.0.0.1:.* and this node reject each other"),
        ("the secret of this cluster", "n1 creates the cluster"),
    ],
)
def test_wrong_secret_is_named(tmp_path: Path, secret: str, reason: str) -> None:
    async def check() -> str:
        running = with_secret(make_config(tmp_path, "n2"), tmp_path, "the secret of this cluster")
        other = make_bootstrap(running).make_guest_fabric()
        config = with_secret(make_config(tmp_path, "n1"), tmp_path, secret)
        own = make_bootstrap(config).make_guest_fabric()
        try:
            members = (("n1", "127.0.0.1:1"), ("n2", await other.listen()))
            config = replace(config, cluster=replace(config.cluster, members=members))
            reasons = WaitReasons(config, None, SystemClock())
            failure = MetadataUnavailable("no member answers")
            return await reasons.of_metadata_wait(own, failure, None, is_new=True)
        finally:
            await own.aclose()
            await other.aclose()

    assert re.match(reason, asyncio.run(check()))


def test_node_without_tls_is_named(tmp_path: Path) -> None:
    """A node without encryption ends connections that begin with TLS."""

    async def check() -> str:
        old = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
        config = with_secret(make_config(tmp_path, "n1"), tmp_path, "the secret of this cluster")
        own = make_bootstrap(config).make_guest_fabric()
        try:
            members = (
                ("n1", "127.0.0.1:1"),
                ("n2", f"127.0.0.1:{old.sockets[0].getsockname()[1]}"),
            )
            config = replace(config, cluster=replace(config.cluster, members=members))
            reasons = WaitReasons(config, None, SystemClock())
            failure = MetadataUnavailable("no member answers")
            return await reasons.of_metadata_wait(own, failure, None, is_new=False)
        finally:
            await own.aclose()
            old.close()

    assert re.match("n2 at .* reject each other .*without encryption", asyncio.run(check()))


def test_fault_of_own_certificate_is_named(tmp_path: Path) -> None:
    ours, theirs = Authority("ours"), Authority("theirs")
    now_ms = SystemClock().now_ms()
    files = ours.issue(tmp_path / "good", "node-1")
    assert find_certificate_fault(files, now_ms) is None
    foreign = theirs.issue(tmp_path / "foreign", "node-1")
    files = msgspec.structs.replace(foreign, authority=files.authority)
    assert "isn't signed by" in (find_certificate_fault(files, now_ms) or "")
    ours.last_year = 2021
    files = ours.issue(tmp_path / "expired", "node-1")
    assert "expired on 2021" in (find_certificate_fault(files, now_ms) or "")
    long_ago = datetime(1990, 1, 1, tzinfo=UTC) - timedelta(days=1)
    fault = find_certificate_fault(files, int(long_ago.timestamp() * 1000))
    assert "check this machine's clock" in (fault or "")


def test_long_wait_is_logged_less_and_less(caplog: pytest.LogCaptureFixture) -> None:
    clock = ManualClock()
    shown: list[str] = []
    reporter = WaitReporter(clock, shown.append)
    for _ in range(300):
        clock.now += 1
        reporter.report("n2", "it is down")
    assert set(shown) == {"waiting for n2: it is down"}
    assert 6 <= len(caplog.records) <= 9
