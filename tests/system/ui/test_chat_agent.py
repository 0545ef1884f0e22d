"""The chat of the examples in a browser. Whatever breaks, each word of an answer is there once."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest
from tests.system.ui.conftest import DEADLINE_MS
from tests.system.ui.running_chat import Model, RunningChat

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

pytestmark = pytest.mark.slow
WORDS = [f"word-{number}" for number in range(30)]
HALF = 15


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[RunningChat, Model]]:
    model = Model(WORDS)
    chat = RunningChat(tmp_path_factory.mktemp("chat"), model)
    try:
        chat.start()
        yield chat, model
    finally:
        chat.stop()
        model.close()


@pytest.fixture
def chat(running: tuple[RunningChat, Model]) -> RunningChat:
    return running[0]


@pytest.fixture
def model(running: tuple[RunningChat, Model]) -> Model:
    running[1].begin()
    return running[1]


@pytest.fixture
def page(browser: "Browser", chat: RunningChat, request: pytest.FixtureRequest) -> "Iterator[Page]":
    """The page of a new conversation."""
    context = browser.new_context()
    context.set_default_timeout(DEADLINE_MS)
    page = context.new_page()
    page.goto(f"{chat.url}/#{request.node.name}")
    yield page
    context.close()


def ask(page: "Page", question: str) -> None:
    page.get_by_label("Message").fill(question)
    page.keyboard.press("Enter")


def wait_for(page: "Page", words: int) -> None:
    """Waits until the last answer has exactly so many words, each once."""
    text = " ".join(WORDS[:words])
    page.wait_for_function(
        "text => [...document.querySelectorAll('.assistant')].at(-1)?.innerText.trim() === text",
        arg=text,
    )


def begin(page: "Page", model: Model) -> None:
    """Asks, and waits for half of the answer."""
    ask(page, "Why?")
    model.allow(HALF)
    wait_for(page, HALF)


def finish(page: "Page", model: Model) -> None:
    """Lets the answer end, and looks at it on this page and after a reload."""
    model.allow(len(WORDS))
    wait_for(page, len(WORDS))
    wait_until_idle(page)
    for _ in range(2):
        assert page.locator(".user").all_inner_texts() == ["Why?"]
        assert page.locator(".assistant").count() == 1
        page.reload()
        wait_for(page, len(WORDS))


def wait_until_idle(page: "Page") -> None:
    page.get_by_role("status").filter(has_not_text="…").wait_for(state="attached")


def test_reload(page: "Page", model: Model) -> None:
    begin(page, model)
    page.reload()
    wait_for(page, HALF)
    finish(page, model)
    assert model.requests == 1


def test_network_is_cut(page: "Page", model: Model, chat: RunningChat) -> None:
    begin(page, model)
    page.context.set_offline(True)  # refuses requests, and lets those go on that have begun
    chat.network.cut()
    page.get_by_text("Connecting").wait_for()
    model.allow(HALF + 5)
    chat.network.mend()
    page.context.set_offline(False)
    wait_for(page, HALF + 5)
    finish(page, model)
    assert model.requests == 1


def test_server_is_killed(page: "Page", model: Model, chat: RunningChat) -> None:
    begin(page, model)
    chat.server.kill()
    page.get_by_text("Connecting").wait_for()
    model.allow(HALF + 5)
    chat.server.start()
    wait_for(page, HALF + 5)
    finish(page, model)
    assert model.requests == 1


def test_handler_is_killed(page: "Page", model: Model, chat: RunningChat) -> None:
    """The model is asked again, and what it says then takes the place of the first half."""
    begin(page, model)
    chat.web.kill()
    model.allow(HALF - 5)
    chat.web.start()
    wait_for(page, HALF - 5)
    finish(page, model)
    assert model.requests == 2


def test_second_message_is_answered_next(page: "Page", model: Model) -> None:
    begin(page, model)
    ask(page, "And why that?")
    page.get_by_text("And why that?").wait_for()
    page.reload()
    model.allow(len(WORDS))
    page.locator(".assistant").nth(1).wait_for()
    wait_for(page, len(WORDS))
    wait_until_idle(page)
    texts = [text.strip() for text in page.locator("section").all_inner_texts()]
    assert texts == ["Why?", " ".join(WORDS), "And why that?", " ".join(WORDS)]


def test_person_approves_after_everything_was_killed(
    page: "Page", model: Model, chat: RunningChat
) -> None:
    model.allow(len(WORDS))
    ask(page, "I want a refund")
    page.get_by_role("button", name="Approve").wait_for()
    chat.server.kill()
    chat.web.kill()
    chat.start()
    page.reload()
    page.get_by_role("button", name="Approve").click()
    page.get_by_text('"cents":990} paid').wait_for()
    page.get_by_text(" ".join(WORDS)).wait_for()
    assert page.get_by_role("button", name="Approve").count() == 0
    assert (model.requests, chat.web.log.read_text().count("990 cents paid back")) == (2, 1)
