"""Choosing and reading the configuration file, and the errors if it can't be read."""

from pathlib import Path

import pytest

from perdure.core.errors import UnreadableConfiguration
from perdure.node.config.loader import load


def test_config_file_comes_from_argument_or_variable(tmp_path: Path) -> None:
    file = tmp_path / "perdure.toml"
    file.write_text('cluster-name = "from-file"\n')
    other = tmp_path / "other.toml"
    other.write_text('cluster-name = "other"\n')
    for loaded in (
        load(file, environment={"PERDURE_CONFIG": str(other)}),
        load(environment={"PERDURE_CONFIG": str(file), "RESTATE_CONFIG": str(other)}),
        load(environment={"RESTATE_CONFIG": str(file)}),
    ):
        assert loaded.config.cluster_name == "from-file"
        assert loaded.file == file
        assert loaded.sources["cluster-name"].name == "perdure.toml:1"
    assert load(environment={}).file is None


def test_byte_order_mark_is_ignored(tmp_path: Path) -> None:
    file = tmp_path / "perdure.toml"
    file.write_text('cluster-name = "from-file"\n', encoding="utf-8-sig")
    assert load(file, environment={}).config.cluster_name == "from-file"


def test_uses_process_environment_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PERDURE_NODE_NAME", "from-environment")
    assert load().config.node_name == "from-environment"


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (None, "can't be read: No such file"),
        (b"a = 1\n# gr\xfcn\n", r"isn't UTF-8 text \(line 2\)"),
        ("a = 1\nb = 2".encode("utf-16")[:-1], r"isn't UTF-16-LE text \(line 2\)"),
        (b"a = \n", "isn't valid TOML: .*line 1"),
        (b"#" * (1024 * 1024 + 1), "larger than 1048576 bytes"),
    ],
)
def test_unreadable_file_error_names_reason(
    tmp_path: Path, content: bytes | None, reason: str
) -> None:
    file = tmp_path / "perdure.toml"
    if content is not None:
        file.write_bytes(content)
    with pytest.raises(UnreadableConfiguration, match=reason) as caught:
        load(file, environment={})
    assert str(file) in caught.value.message
