"""Where ``perdure dev --memory`` stores its data."""

import shutil
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import pytest

from perdure.core.limits import MIB


@pytest.mark.parametrize(("free_mib", "is_used"), [(64, False), (4096, True)])
def test_shared_memory_is_used_only_if_it_is_large_enough(
    free_mib: int, is_used: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    dev = import_module("perdure.cli.development.dev")
    monkeypatch.setattr(dev, "_MEMORY", str(tmp_path))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=free_mib * MIB))
    assert dev._find_memory() == (str(tmp_path) if is_used else None)
