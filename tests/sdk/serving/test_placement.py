"""``--only``: workers that serve some of a program's services."""

from pathlib import Path

import pytest
from tests.sdk.connected_processes import Server, connected, server
from tests.support.polling import wait_for

from perdure import App, Service
from perdure.sdk.serving.placement import select_services, version_with
from perdure.sdk.serving.program import UnusableProgram

PROGRAM = """
import sys
from perdure import Service

cpu, gpu = Service("Cpu"), Service("Gpu")
SELECTION = next((each for each in sys.argv if each.startswith("--only=")), "")

@gpu.handler
async def render() -> str:
    return SELECTION

@cpu.handler
async def where() -> str:
    return SELECTION

@cpu.handler
async def both() -> list[str]:
    return [SELECTION, await render()]
"""


@pytest.fixture
def program(tmp_path: Path) -> Path:
    file = tmp_path / "media.py"
    file.write_text(PROGRAM)
    return file


def test_names_are_checked_and_sorted() -> None:
    app = App(*(Service(name, elsewhere=True) for name in "ABC"))
    assert select_services(app, ["C", "A, C"]) == ("A", "C")
    app.service_groups["@first"] = {"A", "B"}
    assert select_services(app, ["@first"]) == ("A", "B")
    assert select_services(app, []) == select_services(app, ["A,B,C"]) == ()
    with pytest.raises(UnusableProgram, match=r"no service 'D'\. Its services are A, B, C"):
        select_services(app, ["A,D"])


def test_long_selections_have_short_and_distinct_versions() -> None:
    assert version_with("1a2b", ["Cpu", "Gpu"]) == "1a2b+Cpu,Gpu"
    versions = {version_with("1a2b", ["A" * 200, last]) for last in "BC"}
    assert [len(each) for each in versions] == [128, 128]


@pytest.mark.long
def test_calls_wait_for_a_worker_with_their_service(tmp_path: Path, program: Path) -> None:
    with server(tmp_path / "data") as node, connected(program, node.ingress_url, "--only=Cpu"):
        sent = node.call("Cpu/both/send")["invocationId"]
        assert node.call("Cpu/where") == "--only=Cpu"
        problems = node.admin("GET", "perdure/cluster")["problems"]
        assert any("no worker for Gpu is connected" in each["what"] for each in problems)
        with connected(program, node.ingress_url, "--only=Gpu"):
            assert node.attach(sent) == ["--only=Cpu", "--only=Gpu"]
            assert node.call("Cpu/both") == ["--only=Cpu", "--only=Gpu"]


@pytest.mark.long
def test_a_limited_key_serves_its_part_of_a_program(tmp_path: Path, program: Path) -> None:
    node = Server(tmp_path / "data", str(program), "--processes", "1", "--only", "Cpu")
    node.start()
    try:
        wait_for(lambda: node.admin("GET", "services")["services"], lambda found: len(found) >= 2)
        sent = node.call("Cpu/both/send")["invocationId"]
        body = {"name": "gpu", "role": "service", "services": ["Gpu"]}
        key = node.admin("POST", "perdure/keys", body)["key"]
        with connected(program, node.ingress_url, "--only=Gpu", key=key):
            assert node.attach(sent) == ["--only=Cpu", "--only=Gpu"]
    finally:
        node.stop()
