"""Everything in a link's target moves with the link, if a path of the start names it."""

import os
import sys
from pathlib import Path

import pytest

from perdure.core.processes import links
from perdure.core.processes.links import find_links
from perdure.core.processes.release import Release


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Two releases. This process has just entered the first one through ``current``."""
    for name in ("one", "two"):
        (tmp_path / name / "src").mkdir(parents=True)
    switch(tmp_path, "one")
    monkeypatch.setattr(links, "_found", {})
    monkeypatch.chdir(tmp_path / "current")
    monkeypatch.setenv("PWD", str(tmp_path / "current"))
    return tmp_path


def switch(folder: Path, name: str) -> None:
    (folder / "next").symlink_to(name)
    (folder / "next").replace(folder / "current")


@pytest.mark.parametrize("entry", ["src", "{}/one/src", "{}/current/src"])
def test_python_path_moves_however_it_is_spelled(
    folder: Path, monkeypatch: pytest.MonkeyPatch, entry: str
) -> None:
    monkeypatch.setenv("PYTHONPATH", entry.format(folder))
    first = Release.follow_links("shop")
    switch(folder, "two")
    variables = Release.follow_links("shop").to_environment()
    assert variables["PYTHONPATH"].split(os.pathsep)[0] == str(folder / "two/src")
    assert variables["PWD"] == str(folder / "two")
    switch(folder, "one")
    assert Release.follow_links("shop") == first


def test_subdirectory_moves_with_its_release(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir("src")
    found = find_links(str(folder / "current/shop.py"))
    switch(folder, "two")
    assert found.follow(".") == str(folder / "two/src")
    assert found.follow(str(folder / "one-other")) == str(folder / "one-other")


def test_link_inside_a_release_moves_too(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("one", "two"):
        (folder / name / "alias").symlink_to("src")
    monkeypatch.setattr(sys, "path", [*sys.path, str(folder / "one/alias")])
    found = find_links("shop.py")
    assert found.spell("src") == str(folder / "current/alias")
    switch(folder, "two")
    assert found.follow("alias") == str(folder / "two/src")


@pytest.mark.parametrize("entered", ["one", "two"])
def test_link_is_ignored_if_the_shell_chose_the_release(
    folder: Path, monkeypatch: pytest.MonkeyPatch, entered: str
) -> None:
    monkeypatch.chdir(folder / entered)
    monkeypatch.setenv("PWD", str(folder / ("one" if entered == "one" else "current")))
    found = find_links("shop.py")
    switch(folder, "two")
    assert (found.spell_directory(), found.explain_refusal(Path("data"))) == ("", "")


def test_only_data_in_the_old_release_prevents_a_reload(folder: Path) -> None:
    (folder / "one/shared").symlink_to(folder)
    found = find_links("shop.py")
    assert not found.explain_refusal(Path("data"))
    switch(folder, "two")
    assert "--base-dir" in found.explain_refusal(Path("data"))
    assert not found.explain_refusal(Path("shared/data"))


def test_lib64_of_an_environment_is_no_release(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder / "one/lib64").symlink_to("src")
    monkeypatch.setattr(sys, "prefix", str(folder / "one"))
    monkeypatch.setattr(sys, "platlibdir", "lib64")
    monkeypatch.setattr(sys, "path", [*sys.path, str(folder / "one/lib64")])
    assert str(folder / "one/lib64") not in find_links("shop.py").named
