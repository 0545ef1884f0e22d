"""The admin API refuses misspelt fields, and takes settings back as it has shown them."""

from contextlib import closing
from typing import get_origin

import pytest
from tests.admin.api.running_node import RunningNode

from perdure.admin.api.application import ROUTES
from perdure.admin.api.http.request_fields import check_fields, check_query
from perdure.cli.admin_client import AdminClient
from perdure.core.errors import Unprocessable

_OWN = [each for each in ROUTES if each.body is not None and each.pattern.startswith("/perdure/")]


@pytest.mark.parametrize("route", _OWN, ids=lambda route: route.operation_id)
def test_each_own_route_names_an_unknown_field(route) -> None:
    with pytest.raises(Unprocessable, match="unknown field `sercets`"):
        check_fields(route, b'{"sercets": 1}')


def test_job_with_a_misspelt_dry_run_changes_nothing(server: RunningNode) -> None:
    id = server.send("/Keyed/misspelt/hold/send")
    server.wait_status(id, "running")
    body = {"verb": "kill", "ids": [id], "dry-run": True}
    response = server.admin("POST", "/perdure/jobs", body)
    assert response.status == 422
    assert "`dry-run`" in response.json()["message"]
    assert "dry_run" in response.json()["message"]
    assert server.describe(id)["status"] == "running"
    server.admin("PATCH", f"/invocations/{id}/kill")


@pytest.mark.parametrize(
    ("path", "settings"),
    [
        ("/perdure/hooks/back", {"to": "https://example.com/x", "events": ["failed"]}),
        ("/perdure/webhooks/back", {"verify": "none", "to": "service://Probe/echo"}),
    ],
)
def test_settings_can_be_sent_back(server: RunningNode, path: str, settings: object) -> None:
    first = server.admin("PUT", path, settings)
    assert first.status < 300, first
    again = server.admin("PUT", path, first.json())
    assert again.status < 300, again
    assert again.json().keys() == first.json().keys()
    server.admin("DELETE", path)


def test_compatible_paths_take_what_newer_clients_send() -> None:
    (route,) = (each for each in ROUTES if (each.method, each.pattern) == ("POST", "/deployments"))
    check_fields(route, b'{"uri": "http://127.0.0.1:1", "of_a_newer_client": true, "dry": null}')


@pytest.mark.slow
@pytest.mark.parametrize("route", ROUTES, ids=lambda route: route.operation_id)
def test_no_route_silently_ignores_a_field_or_parameter(route) -> None:
    body = b'[{"surplus": 1}]' if get_origin(route.body) is list else b'{"surplus": 1}'
    if not route.has_raw_body:
        for variant in (body, b"\xef\xbb\xbf" + body):
            try:
                (message,) = check_fields(route, variant)
            except Unprocessable as error:
                message = error.message
            assert "surplus`" in message
    if not route.has_raw_query:
        assert "`surplus`" in check_query(route, {"surplus": "1"})[0]


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("POST", "/deployments", {"uri": "http://127.0.0.1:1", "dryRun": True}),
        ("PATCH", "/services/Probe", {"Public": False}),
        ("POST", "/services/Keyed/state", {"object_key": "a", "new_state": {}, "verison": "1"}),
        ("PUT", "/perdure/hooks/dry?dry_run=true", {"to": "https://example.com/x"}),
        ("DELETE", "/perdure/hooks/dry", {"dry-run": True}),
    ],
)
def test_misspelt_safeguard_is_refused(
    server: RunningNode, method: str, path: str, body: object
) -> None:
    response = server.admin(method, path, body)
    assert response.status == 422
    assert "nothing was changed" in response.json()["message"]


def test_nested_field_draws_a_warning() -> None:
    (route,) = (each for each in ROUTES if each.operation_id == "put_stream_subscription")
    (warning,) = check_fields(route, b'{"webhook": {"url": "", "secret": "a"}}')
    assert "`webhook.secret`" in warning


def test_command_prints_the_warnings_of_a_response(
    server: RunningNode, capsys: pytest.CaptureFixture[str]
) -> None:
    body = {"verify": "none", "to": "service://Probe/echo", "digest": "sha1", "name": "other"}
    with closing(AdminClient(server.admin_url)) as client:
        client.request("PUT", "/perdure/webhooks/warned", body, {"forse": "true"})
        client.request("DELETE", "/perdure/webhooks/warned")
    printed = [each for each in capsys.readouterr().err.splitlines() if each.startswith("warning:")]
    assert [each.split("`")[1] for each in printed] == ["digest", "name", "forse"]


def test_fields_of_a_tagged_variant_are_known() -> None:
    (route,) = (each for each in ROUTES if (each.method, each.pattern) == ("PUT", "/limits/rules"))
    assert check_fields(route, b'[{"precondition": {"type": "matches", "version": 1}}]') == []
    (warning,) = check_fields(route, b'[{"precondition": {"type": "matches", "age": 1}}]')
    assert "`[].precondition.age`" in warning
