"""``perdure cluster split`` needs a snapshot before it pauses calls."""

import pytest
from tests.cli.fake_admin_server import FakeAdminServer
from tests.cli.terminal import Terminal

from perdure.cli.operations import cluster_split

_SPLIT = "/perdure/cluster/split"
_SNAPSHOT = ("POST", "/perdure/snapshots")


class BusyCluster(dict[tuple[str, str], tuple[int, object]]):
    """Refuses the first snapshots."""

    def __init__(self, refusals: int) -> None:
        super().__init__()
        self._refusals = refusals

    def __missing__(self, request: tuple[str, str]) -> tuple[int, object]:
        if request == _SNAPSHOT and self._refusals:
            self._refusals -= 1
            return 503, {"message": "another snapshot is in progress"}
        return 200, {"phase": "done" if request == ("GET", _SPLIT) else "none"}


@pytest.mark.parametrize(("refusals", "starts"), [(2, True), (1_000, False)])
def test_split_starts_only_after_a_snapshot(
    terminal: Terminal,
    admin: FakeAdminServer,
    monkeypatch: pytest.MonkeyPatch,
    refusals: int,
    starts: bool,
) -> None:
    monkeypatch.setattr(cluster_split, "_POLL_S", 0)
    admin.documents = BusyCluster(refusals)
    done = terminal.type(
        "cluster", "split", "--partitions", "16", "--yes", "--admin-url", admin.url
    )
    assert (done.code == 0) is starts, done.err
    posted = [path for method, path in admin.requests if method == "POST" and _SPLIT in path]
    assert any("dry_run" not in path for path in posted) is starts
