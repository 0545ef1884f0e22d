"""Headers in journals: those that a setting leaves out, and those with credentials."""

from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from tests.node.webhooks.receiver import JSON, SAMPLE, Scene, with_node
from tests.support.planted_text import read_unpacked
from tests.support.polling import until

from perdure.node.config.model import Config

SENT = {**JSON, "cookie": "session=SECRET", "authorization": "Basic MINE", "x-kept": "1"}


def _without_cookies(config: Config) -> Config:
    return replace(config, ingress=replace(config.ingress, headers_not_recorded=("cookie",)))


async def _problems(scene: Scene) -> list[Any]:
    found: list[Any] = (await scene.admin("GET", "/perdure/cluster")).json()["problems"]
    return [each for each in found if "request headers" in each["what"]]


@pytest.mark.slow
def test_excluded_headers_reach_neither_journal_nor_handler(tmp_path: Path) -> None:
    async def work(scene: Scene) -> None:
        webhook = {"verify": "none", "secrets": [], "to": f"service://{SAMPLE}/take"}
        assert (await scene.admin("PUT", "/perdure/webhooks/shop", webhook)).status == 200
        assert await _problems(scene) == []
        for path in (f"/{SAMPLE}/take/send", "/perdure/webhooks/shop"):
            assert (await scene.ingress(path, b"{}", SENT)).status == 202
        await until(lambda: len(scene.taken) == 2)
        for call in scene.taken:
            headers = dict(call.headers)
            assert (headers["authorization"], headers["x-kept"]) == ("Basic MINE", "1")
            assert "cookie" not in headers
        (problem,) = await _problems(scene)
        assert problem["severity"] == "note"
        assert problem["what"].endswith("credentials were recorded on node-1: authorization")

    with_node(tmp_path, work, _without_cookies)
    stored = b"".join(read_unpacked(path) for path in tmp_path.rglob("*") if path.is_file())
    assert b"MINE" in stored
    assert b"SECRET" not in stored
