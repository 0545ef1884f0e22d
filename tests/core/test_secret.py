"""Secrets stay out of texts."""

import json
import pickle

import msgspec
import pytest

from perdure.core.secret import Secret, mask_credentials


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
    ],
)
def test_credentials_of_urls_are_masked(text: str, shown: str) -> None:
    assert mask_credentials(text) == shown
