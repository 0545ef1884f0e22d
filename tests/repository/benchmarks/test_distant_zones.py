"""A cluster whose zones are 400 ms apart, so that opening a connection takes two seconds."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from bench.cluster.clusters import ADMIN, Perdure, in_parallel
from bench.cluster.sites import Zones
from tests.support.polling import wait_for
from tests.system.namespaces.machine import NamespaceError, check_requirements

pytestmark = pytest.mark.long

_ROUND_TRIP_MS = 400


@pytest.fixture
def zones() -> Iterator[Zones]:
    try:
        check_requirements()
    except NamespaceError as missing:
        pytest.skip(str(missing))
    with closing(Zones(4)) as zones:
        zones.set_round_trip(_ROUND_TRIP_MS)
        yield zones


def _create_set(cluster: Perdure) -> str:
    url = f"http://{cluster.site.addresses[cluster.nodes[0]]}:{ADMIN}"
    command = [sys.executable, "-m", "perdure", "snapshots", "create", "--admin-url", url, "--json"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)["name"]


def _wait_for_call(cluster: Perdure, node: str, key: str) -> None:
    cluster.wait(partial(cluster.call, node, f"/Counter/{key}/add", 1))


def _read_snapshots(cluster: Perdure) -> Any:
    return cluster.request(cluster.nodes[0], ADMIN, "/perdure/snapshots").body


def _wait_for_increment(cluster: Perdure, backup: Path) -> None:
    """Makes calls until the continuous backup advances, and then waits for it to catch up."""
    saved = set(backup.glob("log/*/*"))

    def has_advanced() -> bool:
        _wait_for_call(cluster, cluster.nodes[0], "basket")
        return bool(set(backup.glob("log/*/*")) - saved)

    wait_for(has_advanced)
    wait_for(partial(_read_snapshots, cluster), lambda status: status.get("backup_lag_ms") == 0)


def test_cluster_forms_grows_backs_up_and_fails_over(zones: Zones, tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    settings = {
        "PERDURE_WORKER__PARTITION_COUNT": "3",
        "PERDURE_SNAPSHOTS__DESTINATION": backup.as_uri(),
    }
    with closing(Perdure(tmp_path, zones, settings)) as cluster:
        *founders, added = cluster.nodes
        for node in founders:
            cluster.start(node)
        for node in founders:
            _wait_for_call(cluster, node, "basket")

        cluster.start(added)
        _wait_for_call(cluster, added, "basket")

        name = _create_set(cluster)
        assert name in [each["name"] for each in _read_snapshots(cluster)["sets"]]
        _wait_for_increment(cluster, backup)

        # A leader vanishes without closing its connections, and later starts again.
        keys = cluster.find_keys()
        lost = next(iter(keys))
        survivor = next(node for node in founders if node[0] != lost[0])
        zones.cut_off(lost[0])
        cluster.kill(lost)
        in_parallel(partial(_wait_for_call, cluster, survivor), keys[lost])
        zones.heal()
        cluster.start(lost)
        _wait_for_call(cluster, lost, keys[lost][0])
