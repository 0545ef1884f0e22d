"""Invocations that an earlier release's SDK started finish as they would have in that release."""

import asyncio
import json
from pathlib import Path

import pytest
from tests.compatibility.contracts.stored_formats import extract
from tests.embed.upgrade_data import finish

pytestmark = pytest.mark.slow

_ARCHIVES = sorted((Path(__file__).parent / "data").glob("*.tar.xz"))


@pytest.mark.parametrize("archive", _ARCHIVES, ids=lambda path: path.name)
def test_outcomes_steps_and_idempotency_keys_are_unchanged(tmp_path: Path, archive: Path) -> None:
    extract(archive, tmp_path)
    expected = json.loads((tmp_path / "endings.json").read_text())
    ids = {name: ending["id"] for name, ending in expected.items()}
    assert asyncio.run(finish(tmp_path / "engine", ids)) == expected
