"""Builds of the services in other languages, and ``make sdks`` without their tools."""

from pathlib import Path

import pytest
from tests.compatibility.conformance import sdk_builds


@pytest.fixture
def no_tools(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    monkeypatch.delenv("CI", raising=False)


@pytest.mark.usefixtures("no_tools")
def test_languages_without_tools_are_left_out(capsys: pytest.CaptureFixture[str]) -> None:
    assert sdk_builds.main([]) == 0
    assert "left out: go: go is not installed" in capsys.readouterr().out


@pytest.mark.usefixtures("no_tools")
def test_chosen_language_without_tools_fails(capsys: pytest.CaptureFixture[str]) -> None:
    assert sdk_builds.main(["go"]) == 1
    assert "failed: go: go is not installed" in capsys.readouterr().out


@pytest.mark.usefixtures("no_tools")
def test_ci_leaves_no_language_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CI", "true")
    assert sdk_builds.main([]) == 1


def test_unknown_language_fails(capsys: pytest.CaptureFixture[str]) -> None:
    assert sdk_builds.main(["cobol"]) == 2
    assert "no services in cobol" in capsys.readouterr().out


def test_next_build_has_only_its_own_libraries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sources" / "c").mkdir(parents=True)
    monkeypatch.setattr(sdk_builds, "_SOURCES", tmp_path / "sources")
    monkeypatch.setattr(sdk_builds, "_BUILDS", tmp_path / "builds")
    for version in "1", "2":
        (tmp_path / "sources" / "c" / "version").write_text(version)
        fetch = f"mkdir -p {{build}}/dependency/library-{version}"
        toolchain = sdk_builds.Toolchain(fetch, build="true", run="true")
        monkeypatch.setitem(sdk_builds.TOOLCHAINS, "c", toolchain)
        sdk_builds.build_services("c")
    libraries = (tmp_path / "builds" / "c" / "dependency").iterdir()
    assert [library.name for library in libraries] == ["library-2"]
