"""Everything that states perdure's version agrees with ``perdure.__version__``."""

import re
from pathlib import Path

from tests.support.syntax import outline, python_files
from tests.system.process.previous_release import PREVIOUS_RELEASE
from tools.repository import ROOT, SOURCES

import perdure
from perdure.core import releases
from perdure.engine.commands import apply_version
from perdure.engine.commands.apply_version import LIVE_VERSION_MIN, VERSIONS

# An image tag, or a version in Chart.yaml.
_STATED_VERSION = re.compile(
    r"(?:\bperdure:|newTag: |^version: |^appVersion: )(\d+\.\d+\.\d+)", re.M
)
# These read stored data of any age, so they may depend on an old apply version.
_READERS_OF_OLD_DATA = {
    "admin/api/invocations/index_merge.py",  # A read-only node serves old tables.
    "admin/sql/outcome_index.py",
    "node/registry/catalogue.py",  # A deployment at an address keeps its stored SDK version.
    "node/snapshots/continuous/continuous_backup.py",
    "node/snapshots/continuous/resumption.py",
    "node/snapshots/formats/snapshot_files.py",
    "node/snapshots/policy.py",
    "node/snapshots/pruning/pins.py",
    "node/snapshots/sets/repository.py",
    "node/split/snapshot_split.py",
    "node/upkeep/table_transfer.py",
}


def _releases() -> list[str]:
    """Returns the releases in the changelog, newest first."""
    return re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(), re.M)


def _releases_with_data(folder: Path, suffix: str) -> set[str]:
    return {path.name.removesuffix(suffix) for path in folder.glob(f"*{suffix}")}


def test_deployment_files_and_docs_state_current_version() -> None:
    paths = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("deploy/**/*")]
    stated = {
        (path.relative_to(ROOT).as_posix(), version)
        for path in paths
        if path.suffix in (".md", ".yaml")
        for version in _STATED_VERSION.findall(path.read_text())
    }
    assert {"deploy/chart/Chart.yaml", "docs/kubernetes.md"} <= {name for name, _ in stated}
    assert {(name, version) for name, version in stated if version != perdure.__version__} == set()


def test_changelog_starts_with_current_version() -> None:
    assert _releases()[0] == perdure.__version__


def test_apply_versions_refer_to_existing_releases() -> None:
    """Error messages tell operators to install these releases."""
    assert set(VERSIONS.values()) <= set(_releases())


def test_earlier_releases_have_upgrade_data() -> None:
    """Their recorded logs are what keeps released apply versions from changing."""
    earlier = set(_releases()[1:]) - {"0.1.0"}  # The data of 0.1.0 is named after its commit.
    assert earlier <= _releases_with_data(ROOT / "tests/engine/data", ".msgpack.xz")
    # No data directory was recorded for 0.2.0.
    assert earlier - {"0.2.0"} <= _releases_with_data(ROOT / "tests/system/process/data", ".tar.xz")


def test_upgrades_are_tested_from_the_previous_release() -> None:
    assert _releases()[1] == PREVIOUS_RELEASE
    assert (ROOT / f"tests/embed/data/{PREVIOUS_RELEASE}.tar.xz").exists()
    for journals in ("sdk/runtime/sagas", "sdk/runtime/faults", "ai/agents"):
        assert (ROOT / f"tests/{journals}-{PREVIOUS_RELEASE}.msgpack.xz").exists()


def test_this_release_runs_only_beside_the_previous_one() -> None:
    assert releases.PREVIOUS_RELEASE == VERSIONS[LIVE_VERSION_MIN] == _releases()[1]


def test_only_the_engine_and_readers_of_old_data_know_old_apply_versions() -> None:
    """Leaders raise their partitions to ``LIVE_VERSION_MIN``, so any other gate is always open."""
    old = {
        f"{apply_version.__name__}.{name}"
        for name, value in vars(apply_version).items()
        if type(value) is int and value <= LIVE_VERSION_MIN and name != "LIVE_VERSION_MIN"
    }
    users = {
        path.relative_to(ROOT).as_posix()
        for path in python_files(*(each for each in SOURCES if each != "engine"))
        if not old.isdisjoint(outline(path).imports)
    }
    assert users == _READERS_OF_OLD_DATA
