"""The check for the private names of libraries."""

import sys
from importlib import metadata

import pytest

from perdure.core.private_names import IncompatibleLibrary, Library, require_names


@pytest.mark.parametrize(
    "path", ["msgspec:_gone", "msgspec:Struct._gone", "msgspec.inspect#_gone", "msgspec._gone:name"]
)
def test_error_names_the_version_and_the_remedy(path):
    with pytest.raises(IncompatibleLibrary) as caught:
        require_names("the adapter", Library("msgspec", "0.1", ("msgspec:Struct", path)))
    assert f"msgspec {metadata.version('msgspec')}, which lacks msgspec." in str(caught.value)
    assert str(caught.value).endswith("pip install msgspec==0.1")


def test_name_is_only_required_from_the_version_that_introduced_it():
    require_names("the adapter", Library("msgspec", "99.0", ("msgspec:_new",), since=(99, 0)))
    with pytest.raises(IncompatibleLibrary):
        require_names("the adapter", Library("msgspec", "0.1", ("msgspec:_new",), since=(0, 1)))


def test_library_that_is_not_installed_is_not_called_incompatible():
    with pytest.raises(ModuleNotFoundError):
        require_names("the adapter", Library("absent", "1.0", ("absent.core:_name",)))


def test_module_whose_code_is_unavailable_is_accepted(monkeypatch):
    monkeypatch.setattr(sys.modules["json"], "__spec__", None)
    require_names("the adapter", Library("json", "1.0", ("json#_name",)))
