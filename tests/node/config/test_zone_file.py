"""The zone from a file, which an init container writes on Kubernetes."""

from pathlib import Path

import pytest

from perdure.core.errors import InvalidConfiguration, UnreadableConfiguration
from perdure.node.config.loader import load


def _zone(path: Path, setting: str = "") -> str | None:
    environment = {"PERDURE_CLUSTER__ZONE_FILE": str(path), "PERDURE_CLUSTER__ZONE": setting}
    return load(environment=environment).config.cluster.zone


def test_file_is_used_unless_the_zone_is_set(tmp_path: Path) -> None:
    path = tmp_path / "zone"
    path.write_text("eu-west-1a\n")
    assert (_zone(path), _zone(path, "other")) == ("eu-west-1a", "other")
    path.write_text("")
    assert _zone(path) is None


@pytest.mark.parametrize(("text", "warnings"), [("a", 0), ("", 0), ("b", 1), ("two words", 1)])
def test_overridden_file_draws_a_warning_only_if_it_disagrees(
    text: str, warnings: int, tmp_path: Path
) -> None:
    (path := tmp_path / "zone").write_text(text)
    environment = {"PERDURE_CLUSTER__ZONE_FILE": str(path), "PERDURE_CLUSTER__ZONE": "a"}
    assert len(load(environment=environment).notices) == warnings


def test_missing_or_invalid_file_is_an_error(tmp_path: Path) -> None:
    path = tmp_path / "zone"
    with pytest.raises(UnreadableConfiguration, match=r"cluster\.zone-file"):
        _zone(path)
    path.write_text("two words")
    with pytest.raises(InvalidConfiguration, match="valid zone"):
        _zone(path)
