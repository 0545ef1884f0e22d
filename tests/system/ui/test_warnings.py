"""Warnings are true, link to what they mention, and have buttons instead of commands."""

from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from tests.sdk.connected_processes import Server, connected, write_program
from tests.support.polling import wait_for
from tests.system.ui.conftest import PICTURES, Visitor

from perdure import Service, SyncClient

pytestmark = pytest.mark.long

STEP = "<b>`rm`</b> {} inv_1aaaaaaaaaaaaaaaaaaaaaaaa 2020-01-01T00:00:00Z"
PROGRAM = f"""
import asyncio
from perdure import Object, Service, handler, step

mail = Service("Mail")

@mail.handler
async def deliver() -> None: ...

@step(name={STEP!r})
async def hang() -> None:
    await asyncio.Event().wait()

class Cart(Object):
    @handler
    async def buy(self, hangs: bool) -> None:
        if hangs:
            await hang()
"""


@pytest.fixture
def program(tmp_path):
    (tmp_path / "store.py").write_text(PROGRAM)
    return tmp_path / "store.py"


@contextmanager
def visiting(browser, folder, *options):
    node = Server(folder / "data", *options, module="tests.system.process.impatient_server")
    node.start()
    try:
        visitor = Visitor({}, browser, SimpleNamespace(url=node.admin_url.rstrip("/")))
        yield node, visitor
        visitor.close()
    finally:
        node.kill()


def stage_warnings(node, visitor):
    id = node.call("Cart/ada/buy/send", True)["invocationId"]
    node.call("Cart/ada/buy/send", False)
    node.admin("POST", "perdure/services/Mail/handlers/deliver/pause")
    page = visitor.open("", width=1440)
    stall, pause = (page.locator(".problems li", has_text=text) for text in ("stalled", "paused"))
    stall.wait_for()
    return id, page, stall, pause


def test_warnings_have_links_and_buttons(browser, program, tmp_path):
    with visiting(browser, tmp_path) as (node, visitor), connected(program, node.ingress_url):
        id, page, stall, pause = stage_warnings(node, visitor)
        links = [each.get_attribute("href") for each in stall.get_by_role("link").all()]
        assert links == ["services/Cart", f"invocations/{id}", "services/Cart/buy"]
        assert STEP in stall.inner_text() and stall.locator("b, code").count() == 0
        assert stall.locator("time").inner_text().endswith(" ago")
        assert "perdure" not in pause.inner_text()
        stall.get_by_role("button").wait_for()
        page.screenshot(path=PICTURES / "warnings.png")
        for problem, button in ((pause, "Resume"), (stall, "Cancel")):
            problem.get_by_role("button", name=button).click()
            page.get_by_role("dialog").get_by_role("button", name=button).click()
            problem.wait_for(state="detached")


def test_read_only_mode_has_no_buttons(browser, program, tmp_path):
    with (
        visiting(browser, tmp_path, "--set", "ui.mode=read-only") as (node, visitor),
        connected(program, node.ingress_url),
    ):
        _, page, _, pause = stage_warnings(node, visitor)
        assert page.locator(".problems button").count() == 0
        pause.get_by_role("link", name="Mail/deliver").click()
        page.wait_for_url("**/services/Mail/deliver")


def test_mismatch_appears_once(browser, program, tmp_path):
    with visiting(browser, tmp_path) as (node, visitor):
        with connected(program, node.ingress_url, "--grace", "0") as old:
            id = node.call("Cart/ada/buy/send", True)["invocationId"]
            wait_for(lambda: node.admin("GET", f"perdure/invocations/{id}")["journal"][1:], bool)
            old.terminate()
            old.wait(60)
        program.write_text(PROGRAM.replace(repr(STEP), "'linger'"))
        with connected(program, node.ingress_url):
            wait_for(
                lambda: node.admin("GET", "perdure/cluster")["problems"],
                lambda problems: any("compatible code" in each["what"] for each in problems),
            )
            page = visitor.open("", width=1360)
            problem = page.locator(".problems li", has_text="doesn't match the journal")
            problem.wait_for()
            page.screenshot(path=PICTURES / "mismatch.png")
            text = page.locator("main").inner_text()
            assert text.count("journal") == 1 and "linger" not in text
            assert "Roll back or deploy compatible code" in problem.inner_text()
            assert page.locator(".problems button").count() == 0
            problem.locator("a", has_text="See what changed").click()
            page.locator("h1 .mismatch", has_text="linger").wait_for()


def test_call_that_names_its_host_has_no_move_button(browser, program, tmp_path):
    mail = Service("Mail", elsewhere=True)

    @mail.handler
    async def deliver() -> None: ...

    with visiting(browser, tmp_path) as (node, visitor), connected(program, node.ingress_url):
        with SyncClient(node.ingress_url) as client:
            client.using(host="attic").send(deliver)
        problem = visitor.open("").locator(".problems li", has_text="host attic")
        assert "perdure invocations move --from attic --to HOST" in problem.inner_text()
        assert problem.locator("button").count() == 0


def test_only_other_code_is_a_new_version(browser, program, tmp_path):
    def register(program, *options):
        with connected(program, node.ingress_url, *options):
            pass

    with visiting(browser, tmp_path) as (node, visitor):
        register(program, "--only", "Mail")
        for version in ("v1", "v2"):
            register(write_program(tmp_path, version))
        banners = visitor.open("deployments").get_by_role("heading", name="New version")
        banners.first.wait_for()
        assert banners.all_inner_texts() == ["New version: Shop"]
        program.write_text(PROGRAM + "# changed\n")
        register(program, "--only", "Mail")
        banners.filter(has_text="Mail").wait_for()
