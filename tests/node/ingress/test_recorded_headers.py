"""Headers in journals: those that a setting leaves out, and those with credentials."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from tests.node.webhooks.receiver import JSON, SAMPLE, Scene, with_node
from tests.support.planted_text import read_unpacked
from tests.support.polling import until

import perdure
from perdure.cli.operations.diagnostics.credential_headers import check_credential_headers
from perdure.node.config.model import Config, IngressConfig
from perdure.node.registry.catalogue import reports_withheld
from perdure.proto.withheld_headers import WITHHELD_HEADER, withhold

SENT = {**JSON, "cookie": "session=SECRET", "authorization": "Basic MINE", "x-kept": "1"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "authorization", "withheld"),
    [
        ({}, None, "authorization, cookie"),
        ({"recorded_credentials": ("authorization",)}, "Basic MINE", "cookie"),
        ({"headers_not_recorded": ("cookie",)}, None, "authorization"),
    ],
    ids=["default", "recorded", "excluded"],
)
def test_omitted_headers_reach_neither_journal_nor_handler(
    tmp_path: Path, settings: dict[str, Any], authorization: str | None, withheld: str
) -> None:
    def configure(config: Config) -> Config:
        return replace(config, ingress=replace(config.ingress, **settings))

    async def work(scene: Scene) -> None:
        webhook = {"verify": "none", "secrets": [], "to": f"service://{SAMPLE}/take"}
        assert (await scene.admin("PUT", "/perdure/webhooks/shop", webhook)).status == 200
        for path in (f"/{SAMPLE}/take", f"/{SAMPLE}/take/send", "/perdure/webhooks/shop"):
            assert (await scene.ingress(path, b"{}", SENT)).status in (200, 202)
        await until(lambda: len(scene.taken) == 3)
        for call in scene.taken:
            headers = dict(call.headers)
            assert (headers.get("authorization"), headers["x-kept"]) == (authorization, "1")
            assert (headers.get("cookie"), headers[WITHHELD_HEADER]) == (None, withheld)

    with_node(tmp_path, work, configure)
    stored = b"".join(read_unpacked(path) for path in tmp_path.rglob("*") if path.is_file())
    assert (b"MINE" in stored) == (authorization is not None)
    assert b"SECRET" not in stored


def test_forwarded_list_is_merged_and_limited_to_credentials() -> None:
    headers = [(WITHHELD_HEADER, "cookie, accept"), ("Authorization", "x"), ("a", "b")]
    assert withhold(headers, {"authorization"}) == [
        ("a", "b"),
        (WITHHELD_HEADER, "authorization, cookie"),
    ]


SDKS = {
    "Current": f"perdure-sdk-python/{perdure.__version__}",
    "Previous": "perdure-sdk-python/0.13.0",
    "Restate": "restate-sdk-python/0.14.0",
    "Unknown": None,
}


def test_only_the_current_sdk_reports_omitted_headers() -> None:
    assert [name for name, sdk in SDKS.items() if reports_withheld(sdk)] == ["Current"]


def test_doctor_lists_the_services_that_keep_credentials() -> None:
    def rows() -> Iterator[dict[str, Any]]:
        for name, sdk in SDKS.items():
            yield {"sdk_version": sdk, "services": [{"name": name, "revision": 2}]}
        yield {"sdk_version": SDKS["Previous"], "services": [{"name": "Current", "revision": 1}]}

    class Admin:
        def get(self, path: str) -> dict[str, Any]:
            return {"deployments": list(rows())}

    client: Any = Admin()
    (finding,) = check_credential_headers(client, IngressConfig())
    assert finding.what.startswith("calls to Previous, Restate")
    assert "keep authorization and cookie headers" in finding.what
    decided = IngressConfig(
        headers_not_recorded=("cookie",), recorded_credentials=("authorization",)
    )
    assert not list(check_credential_headers(client, decided))
