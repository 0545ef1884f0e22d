"""An error never shows the password of a malformed URL, whichever entry point has refused it."""

import traceback
from collections.abc import Callable

import pytest
from tests.cli.terminal import Terminal

from perdure import Client, SyncClient
from perdure.access.rules import check_issuer_url
from perdure.core.errors import PerdureError
from perdure.core.http_urls import check_http_url, complete_http_url
from perdure.node.registry.edits import normalize_uri
from perdure.node.sources.settings import split_sink, split_source
from perdure.sdk.serving.connecting import check_url
from perdure.sdk.serving.server_route import ServerRoute

URLS = [
    *(f"http://me:alpha{middle}omega@localhost:1" for middle in ("/", "?", "#", "[", "/,", "/=@")),
    "htp://me:alpha omega@localhost:1",
    "http:/me:alpha omega@localhost:1",
    "postgres://me:alphaomega@localhost/shop",
    "postgres://me:alphaomega@localhost/shop?sslmode=require",
]


def assert_hidden(text: str) -> None:
    assert "alpha" not in text and "omega" not in text


@pytest.mark.parametrize(
    "parse",
    [
        *(Client, SyncClient, check_url, check_http_url, complete_http_url, check_issuer_url),
        *(normalize_uri, split_source, split_sink),
    ],
)
def test_tracebacks_hide_the_password(parse: Callable[[str], object]) -> None:
    for url in URLS:
        with pytest.raises((ValueError, PerdureError)) as caught:
            parse(url)
        assert_hidden("".join(traceback.format_exception(caught.value)))


@pytest.mark.parametrize(
    "command",
    [
        "services list --admin-url {}",
        "deployments register {}",
        "snapshots list --destination {}",
        "databases put shop {}",
        "config --set admin.advertised-address={}",
        "config --set tracing-endpoint={}",
        "config --set streams.webhooks={}",
    ],
)
def test_commands_hide_the_password(command: str, capsys, monkeypatch, tmp_path) -> None:
    monkeypatch.chdir(tmp_path)
    for url in URLS:
        done = Terminal(capsys, monkeypatch).type(*(each.format(url) for each in command.split()))
        assert done.code != 0 and "***@localhost" in done.err
        assert_hidden(done.out + done.err)


def test_workers_hide_the_password_of_their_server() -> None:
    assert str(ServerRoute("http://me:/alpha@localhost:1")) == "http://***@localhost:1"
    assert str(ServerRoute("unix:/run/shop@1/socket")) == "unix:/run/shop@1/socket"


def test_error_says_how_to_write_the_password() -> None:
    with pytest.raises(ValueError, match="percent-encoded"):
        check_http_url("http://me:a/b@localhost")


@pytest.mark.parametrize("url", ["http://me:a%2Fb@localhost:1", "http://localhost:1/@shop"])
def test_valid_urls_with_an_at_sign_are_accepted(url: str) -> None:
    assert check_http_url(url) == url
    check_url(url)
    SyncClient(url).close()


def test_urls_without_a_password_are_still_corrected() -> None:
    with pytest.raises(ValueError, match="did you mean http://localhost:1/shop"):
        check_http_url("htp://localhost:1/shop")
