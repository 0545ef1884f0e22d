"""The subject of a request in the audit log: names, ids and settings."""

import json

import pytest

from perdure.admin.api.http.audit_target import subject_of


@pytest.mark.parametrize(
    ("body", "shown"),
    [
        ({"uri": "http://me:word@host/x?token=1", "force": True}, "uri=http://host/x force=true"),
        ({"uri": "host:9080"}, "uri=host:9080"),
        ({"uri": "me:w@rd@host:9080#x"}, "uri=host:9080"),
        ({"invocation_ids": ["inv_1", "inv_2"]}, "invocation_ids=inv_1,inv_2"),
        ({"ids": ["i"] * 1000}, f"ids={','.join('i' * 20)},… (1000)"),
        (
            {"when": {"groups": "shop"}, "role": "admin", "url": "https://me:word@a/"},
            'role=admin when={"groups":"shop"} url=https://a/',
        ),
        ({"verb": "kill", "filter": {"service": "A", "text": "private"}}, "verb=kill service=A"),
        ({"object_key": "a", "new_state": {"x": "private"}}, "object_key=a"),
        ({"name": {"nested": "private"}}, ""),
        ({"name": "x" * 1000}, f"name={'x' * 200}…"),
        (["private"], ""),
    ],
)
def test_only_listed_fields_of_a_body_are_shown(body: object, shown: str) -> None:
    assert subject_of({}, {}, json.dumps(body).encode()) == shown


def test_path_and_listed_parameters_are_shown() -> None:
    query = {"mode": "kill", "token": "private"}
    assert subject_of({"service": "Shop", "key": "a b"}, query, b"private") == "Shop/a b mode=kill"
    assert subject_of({}, {}, b"\xff{") == ""


def test_changed_limit_is_named() -> None:
    rule = b'{"pattern": "acme", "concurrency": 5, "description": "secret plans"}'
    assert subject_of({}, {}, rule) == "pattern=acme concurrency=5"
    assert subject_of({}, {"pattern": "acme"}, b"") == "pattern=acme"
