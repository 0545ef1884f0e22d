"""Libraries are recognized outside ``site-packages``, even in the program's own folder."""

import shutil
from importlib.metadata import distribution
from pathlib import Path

import pytest

from perdure.sdk.source_location import is_in_user_folder, is_users


@pytest.fixture
def target(tmp_path: Path) -> Path:
    """A folder with a program, and a copy of the installed h11."""
    target = tmp_path / "target"
    for file in distribution("h11").files:
        if file.suffix != ".pyc":
            (target / file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file.locate(), target / file)
    (target / "shop.py").touch()
    return target


@pytest.mark.parametrize("entry", ["target", "link", "app.zip/target"])
def test_library_is_distinguished_from_the_program(
    target: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, entry: str
) -> None:
    (tmp_path / "link").symlink_to(target)
    shutil.make_archive(str(tmp_path / "app"), "zip", tmp_path, "target")
    monkeypatch.syspath_prepend(folder := tmp_path / entry)
    assert is_users(f"{folder}/shop.py")
    assert not is_users(f"{folder}/h11/__init__.py")
    assert is_in_user_folder(f"{folder}/h11/__init__.py"), "existing journals depend on this"


def test_project_installed_from_a_local_path_is_user_code(
    target: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (metadata,) = target.glob("*.dist-info")
    (metadata / "direct_url.json").write_text('{"url": "file:///src/project", "dir_info": {}}')
    monkeypatch.syspath_prepend(target)
    assert is_users(f"{target}/h11/__init__.py")
