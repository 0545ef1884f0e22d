"""What callers see and change whose rights are limited to some services or objects."""

import json
from collections.abc import Callable, Iterator

import pytest
from tests.access.conftest import bearer
from tests.admin.api.running_node import HttpResponse, RunningNode, request
from tests.support.polling import wait_for

from perdure.cli.main import run

pytestmark = pytest.mark.slow

JSON = {"content-type": "application/json"}
Ask = Callable[..., HttpResponse]


def _send(node: RunningNode, path: str, body: object = None) -> str:
    content = b"" if body is None else json.dumps(body).encode()
    url = f"{path}/send"
    sent = request(node.ingress_url, "POST", url, content, {**JSON, **bearer("admin")})
    assert sent.status == 202, sent
    return str(sent.json()["invocationId"])


def _wait_status(node: RunningNode, id: str, status: str) -> None:
    wait_for(
        lambda: node.admin("GET", f"/perdure/invocations/{id}", headers=bearer("admin")).json(),
        lambda found: found.get("status") == status,
    )


@pytest.fixture(scope="module")
def probe(closed_node: RunningNode) -> Ask:
    """Sends requests to the admin port with a key for everything in the service Probe."""
    made = closed_node.admin(
        "POST",
        "/perdure/keys",
        {"name": "probe", "role": "operator", "services": ["Probe"]},
        headers={**JSON, **bearer("admin")},
    ).json()
    headers = {**JSON, "authorization": f"Bearer {made['key']}"}

    def ask(method: str, path: str, body: object = None) -> HttpResponse:
        return closed_node.admin(method, path, body, headers=headers)

    return ask


@pytest.fixture(scope="module")
def invocations(closed_node: RunningNode) -> Iterator[dict[str, str]]:
    """Probe/relay waits for Keyed/secret/put, which waits for the key that Keyed/hold holds."""
    found = {"holder": _send(closed_node, "/Keyed/secret/hold")}
    _wait_status(closed_node, found["holder"], "running")
    found["own"] = _send(closed_node, "/Probe/relay", "secret")
    wait_for(
        lambda: closed_node.admin(
            "GET", f"/perdure/invocations/{found['own']}/why", headers=bearer("admin")
        ).json(),
        lambda why: len(why["chain"]) == 3,
    )
    yield found
    closed_node.admin("PATCH", f"/invocations/{found['holder']}/kill", headers=bearer("admin"))


def test_why_hides_names_and_keeps_the_reason(probe: Ask, invocations: dict[str, str]) -> None:
    why = probe("GET", f"/perdure/invocations/{invocations['own']}/why").json()
    assert [each["reason"]["code"] for each in why["chain"]] == ["call", "key_held", "working"]
    assert why["sentence"].endswith("an attempt is running")
    assert "Keyed" not in json.dumps(why) and "secret" not in json.dumps(why)
    (listed,) = [
        each
        for each in probe("GET", "/perdure/invocations?order=newest").json()["invocations"]
        if each["id"] == invocations["own"]
    ]
    assert listed["reason"]["short"] == "waiting for another invocation"


def test_overview_counts_what_is_visible(
    closed_node: RunningNode, probe: Ask, invocations: dict[str, str]
) -> None:
    found = probe("GET", "/perdure/overview").json()
    assert {each["service"] for each in found["services"]} == {"Probe"}
    assert found["queues"] == []
    total = sum(each["count"] for each in found["statuses"])
    assert 0 < total == sum(sum(each["counts"].values()) for each in found["services"])
    whole = closed_node.admin("GET", "/perdure/overview", headers=bearer("admin")).json()
    assert sum(each["count"] for each in whole["statuses"]) > total
    assert "Keyed" in {each["service"] for each in whole["services"]}
    # The only deployment serves other services, too.
    assert probe("GET", "/perdure/deployments").json()["deployments"] == []


def test_find_returns_what_is_visible(probe: Ask, invocations: dict[str, str]) -> None:
    def find(text: str) -> set[str]:
        hits = probe("GET", f"/perdure/find?q={text}").json()["hits"]
        return {f"{each['kind']} {each['name']}" for each in hits}

    assert find(invocations["own"]) == {f"invocation {invocations['own']}"}
    assert find(invocations["holder"]) == find("secret") == find("Keyed") == set()
    assert "service Probe" in find("probe")
    assert find("hold") == set()


def test_find_returns_only_the_labels_of_visible_invocations(
    closed_node: RunningNode, probe: Ask
) -> None:
    for path, labels in (
        ("/Probe/echo", "shop=initech"),
        *[(f"/Keyed/labelled-{n}/put", "shop=initech,bank=initech") for n in range(9)],
    ):
        headers = {**JSON, **bearer("admin"), "x-perdure-labels": labels}
        assert request(closed_node.ingress_url, "POST", path, b'"x"', headers).status == 200
    for query in ("", *(f"&partition={n}&labels=true" for n in range(3))):
        assert b"bank" not in probe("GET", f"/perdure/find?q=initech{query}").body
    hits = probe("GET", "/perdure/find?q=initech").json()["hits"]
    assert [each["name"] for each in hits] == ["shop=initech"]


def test_dry_run_by_id_works_without_the_look_permission(
    closed_node: RunningNode, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    grant = {"name": "actor", "rights": ["act"]}
    made = closed_node.admin("POST", "/perdure/keys", grant, headers={**JSON, **bearer("admin")})
    monkeypatch.setenv("PERDURE_AUTH_TOKEN", made.json()["key"])
    id = _send(closed_node, "/Probe/echo", "x")
    _wait_status(closed_node, id, "completed")
    code = run(["invocations", "retry", id, "--dry-run", "--admin-url", closed_node.admin_url])
    printed = capsys.readouterr().err
    assert code == 0 and "no summary" in printed and "(dry run)" in printed, printed


@pytest.mark.parametrize("period", ["1h", "7d"])
def test_history_has_only_visible_services(
    closed_node: RunningNode, probe: Ask, period: str
) -> None:
    for path in ("/Probe/echo", "/Keyed/done/put"):
        _wait_status(closed_node, _send(closed_node, path, "x"), "completed")
    found = probe("GET", f"/perdure/history?range={period}").json()
    assert {each["service"] for each in found["handlers"]} == {"Probe"}
    assert sum(each["ended"] for each in found["points"]) == sum(
        each["ended"] for each in found["handlers"]
    )


def test_jobs_change_only_what_is_visible(closed_node: RunningNode, probe: Ask) -> None:
    own, other = _send(closed_node, "/Probe/hang"), _send(closed_node, "/Keyed/job/hold")
    for id in (own, other):
        _wait_status(closed_node, id, "running")
    everything = {"created_after": "2020-01-01T00:00:00Z", "handler": "hang"}
    for selected in ({"filter": everything}, {"ids": [own, other]}):
        preview = probe("POST", "/perdure/jobs", {"verb": "kill", "dry_run": True, **selected})
        assert preview.status == 200, preview
        assert {each["service"] for each in preview.json()["services"]} == {"Probe"}
    job = probe("POST", "/perdure/jobs", {"verb": "kill", "ids": [own, other]}).json()
    assert job["started_by"] == "key/probe"
    ended = wait_for(
        lambda: probe("GET", f"/perdure/jobs/{job['id']}").json(),
        lambda found: found["state"] != "running",
    )
    assert (ended["done"], ended["failed"], ended["failed_ids"]) == (1, 1, [other])
    assert "no invocation" in ended["failures"][0]["reason"]
    _wait_status(closed_node, own, "completed")
    _wait_status(closed_node, other, "running")
    batch = probe(
        "POST", "/internal/invocations_batch_operations/kill", {"invocation_ids": [other]}
    )
    assert [each["invocation_id"] for each in batch.json()["failed"]] == [other]
    _wait_status(closed_node, other, "running")
    body = {"verb": "kill", "ids": [other]}
    headers = {**JSON, **bearer("admin")}
    foreign = closed_node.admin("POST", "/perdure/jobs", body, headers=headers).json()["id"]
    assert probe("GET", f"/perdure/jobs/{foreign}").status == 404
    assert probe("DELETE", f"/perdure/jobs/{foreign}").status == 404
    assert [each["id"] for each in probe("GET", "/perdure/jobs").json()["jobs"]] == [job["id"]]


def test_other_services_can_not_be_watched(probe: Ask) -> None:
    refused = probe("GET", "/perdure/watch?topics=service:Keyed")
    assert (refused.status, refused.json()["restate_code"]) == (403, "AUTH0003")


def test_keys_of_a_service_are_listed_as_far_as_visible(closed_node: RunningNode) -> None:
    for key in ("eu-listed", "us-listed"):
        _wait_status(closed_node, _send(closed_node, f"/Keyed/{key}/put", "x"), "completed")
    path = "/perdure/objects/Keyed?prefix="
    shown = closed_node.admin("GET", path, headers=bearer("limited")).json()["objects"]
    keys = {each["key"] for each in shown}
    assert "eu-listed" in keys and all(key.startswith("eu-") for key in keys)
    refused = closed_node.admin("GET", "/perdure/objects/Probe", headers=bearer("limited"))
    assert refused.status == 403


def test_only_admins_choose_where_secrets_of_the_node_go(closed_node: RunningNode) -> None:
    """A connection can name any file or variable of the node as its password."""

    def status(role: str, options: dict[str, str]) -> int:
        body = {"source": "kafka://none/x", "sink": "service://Keyed/put", "options": options}
        headers = {**JSON, **bearer(role)}
        return closed_node.admin("POST", "/subscriptions", body, headers=headers).status

    for options in {"bootstrap.servers": "127.0.0.1:1"}, {"sasl.password": "file:/etc/passwd"}:
        assert (status("operator", options), status("admin", options)) == (403, 400)
    assert status("operator", {"auto.offset.reset": "earliest", "group.id": "a"}) == 400  # unknown


def test_failures_and_activity_count_what_is_visible(
    closed_node: RunningNode, probe: Ask, invocations: dict[str, str]
) -> None:
    headers = {**JSON, **bearer("admin"), "x-perdure-deadline": "1s"}
    for path in ("/Keyed/secret/put/send", "/Probe/relay/send"):
        sent = request(closed_node.ingress_url, "POST", path, b'"secret"', headers)
        _wait_status(closed_node, sent.json()["invocationId"], "completed")
    for name, field in (("failed", "groups"), ("handlers", "handlers")):
        path = f"/perdure/overview/{name}"
        wait_for(
            lambda path=path: closed_node.admin("GET", path, headers=bearer("admin")).body,
            lambda body: b"Keyed" in body,
        )
        assert {each["service"] for each in probe("GET", path).json()[field]} == {"Probe"}
    assert probe("GET", "/perdure/overview/handlers?service=Keyed").json()["handlers"] == []
