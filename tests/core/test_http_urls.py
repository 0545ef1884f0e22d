"""URLs as people write them: a wrong one is never sent to another machine."""

import pytest

from perdure.core.http_urls import check_host, check_http_url, complete_http_url


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("localhost:9080", "http://localhost:9080"),
        ("my_service-1.example", "http://my_service-1.example"),
        (" HTTPS://host/a?b=c\n", "HTTPS://host/a?b=c"),
        ("[::1]:9080", "http://[::1]:9080"),
        ("httpd:9080", "http://httpd:9080"),
        ("http://http:9080", "http://http:9080"),
        ("127.0.0.1:9080/base", "http://127.0.0.1:9080/base"),
    ],
)
def test_complete_urls(text: str, url: str) -> None:
    assert complete_http_url(text) == url


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("9080", "http://localhost:9080"),
        (":9080", "http://localhost:9080"),
        ("9080/base", "http://localhost:9080/base"),
        ("http://9080", "http://localhost:9080"),
        ("http:9080", "http://localhost:9080"),
        ("http:/host", "http://host"),
        ("https:/host:9080/a", "https://host:9080/a"),
        ("http//host", "http://host"),
        ("http:///host", "http://host"),
        ("http:\\\\host", "http://host"),
        ("//host:9080", "http://host:9080"),
        ("http://http://host:9080", "http://host:9080"),
        ("htps://host", "https://host"),
        ("ws://host:9080", "http://host:9080"),
        ("grpc://host:9080", "http://host:9080"),
        ("::1:9080", "http://[::1]:9080"),
        ("http://fe80::1/a", "http://[fe80::1]/a"),
        ("'http://localhost:9080'", "http://localhost:9080"),
    ],
)
def test_wrong_url_names_the_meant_one(text: str, meant: str) -> None:
    with pytest.raises(ValueError) as caught:
        complete_http_url(text)
    assert str(caught.value).endswith(f"did you mean {meant}?")


@pytest.mark.parametrize(
    "text",
    ["", "http://", "localhost:99999", "localhost:x", "localhost:0", "local host", "a..b", "a,b",
     "127.1:9080", "10.0.1", "0x7f000001", "127.0.0.01", "\uff19\uff10\uff18\uff10"],
)  # fmt: skip
def test_wrong_url_without_guess(text: str) -> None:
    with pytest.raises(ValueError) as caught:
        complete_http_url(text)
    assert "did you mean" not in str(caught.value)


@pytest.mark.parametrize("text", ["unix:/run/app.sock", "localhost:", "localhost:/base"])
def test_colon_without_port(text: str) -> None:
    with pytest.raises(ValueError, match="the port is missing after the colon"):
        complete_http_url(text)


@pytest.mark.parametrize("text", ["./service.py", "../service", "a..b", "a" * 64 + ".example"])
def test_text_that_is_no_host_name(text: str) -> None:
    with pytest.raises(ValueError, match=r"is not a valid host name$"):
        complete_http_url(text)


def test_url_without_scheme_is_not_absolute() -> None:
    with pytest.raises(ValueError, match="did you mean http://localhost:9080"):
        check_http_url("localhost:9080")


def test_number_is_no_host() -> None:
    for host in ("localhost", "127.0.0.1", "::1", "123456789012", "3f2a.example"):
        check_host(host)
    with pytest.raises(ValueError, match=r"9080 .* the IP address 0\.0\.35\.120"):
        check_host("9080")
