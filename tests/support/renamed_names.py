"""Simulates the release of a library that no longer has a private name."""

import re
from importlib import import_module
from importlib.util import spec_from_file_location
from operator import attrgetter
from pathlib import Path


def remove_name(path, monkeypatch, folder):
    """Removes one of a ``Library``'s names until the test ends."""
    module_name, separator, name = re.split("([:#])", path)
    module = import_module(module_name)
    if separator == "#":
        copy = folder / "renamed.py"
        source = Path(module.__file__).read_text()
        copy.write_text(re.sub(rf"\b{name}\b", f"{name}_renamed", source))
        monkeypatch.setattr(module, "__spec__", spec_from_file_location(module_name, copy))
        return
    parent, _, attribute = name.rpartition(".")
    owners = attrgetter(parent)(module).__mro__ if parent else [module]
    for owner in owners:
        if attribute in vars(owner):
            monkeypatch.delattr(owner, attribute)
