"""Secrets stay out of texts."""

import json
import pickle

import msgspec
import pytest

from perdure.core.secret import Secret, redact_urls


def test_only_reveal_returns_the_value() -> None:
    for secret in (Secret("hidden"), Secret(b"hidden")):
        shown = [
            repr(secret),
            str(secret),
            f"{secret}",
            f"{[secret]}",
            json.dumps([secret], default=str),
        ]
        assert not any("hidden" in text for text in shown)
        assert pickle.loads(pickle.dumps(secret)) == secret
        assert secret.reveal() in ("hidden", b"hidden")
        with pytest.raises(TypeError):
            msgspec.json.encode(secret)
    assert Secret("a") == Secret("a") != Secret("b")


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("http://host:8080/a@b", "http://host:8080/a@b"),
        ("'http://me:word@host/'", "'http://***@host/'"),
        ("a=https://me:w@rd@host, b=s3://key@bucket/x", "a=https://***@host, b=s3://***@bucket/x"),
        ("'postgres://me:pa'ss@host'", "'postgres://***@host'"),
        ("no URL: me@host", "no URL: me@host"),
        ("http://host:8080/a@b?c=d", "http://host:8080/a@b?***"),
        ("http://[::1]:80/a@b", "http://[::1]:80/a@b"),
        ("'http://host?token'", "'http://host?***'"),
        ("http://host?to=me@host&token=1", "http://host?***"),
        ("['http://a/x#token', 'http://b']", "['http://a/x#***', 'http://b']"),
        ("(did you mean http://host?token=1?)", "(did you mean http://host?***?)"),
        ("(did you mean http://host?)", "(did you mean http://host?)"),
        ("'http://[host/in?token=1'", "'http://[host/in?***'"),
        ("'http://me:a/b?c@host/in'", "'http://***@host/in'"),
        ("'http:/me:word@host'", "'http:/***@host'"),
        ("'me:word@host:80?token=1'", "'***@host:80?***'"),
        ("'10s#comment' or 'a?b'", "'10s#comment' or 'a?b'"),
    ],
)
def test_secrets_of_urls_in_a_message_are_masked(text: str, shown: str) -> None:
    assert redact_urls(text, shows_path=True) == shown


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("https://host/in/token?a=//b", "https://host/…"),
        ("https://host:8443?token=a/b", "https://host:8443/…"),
        ("https://host?to=me@token", "https://host/…"),
        ("https://host#token", "https://host/…"),
        ("grpc://me:word@[::1]:4317", "grpc://***@[::1]:4317/…"),
        ("service://Cart/a?b=c/add", "service://Cart/a?b=c/add"),
        ("", ""),
    ],
)
def test_path_is_hidden_by_default(url: str, shown: str) -> None:
    assert redact_urls(url) == shown
