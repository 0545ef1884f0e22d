"""Logs, registers and metadata backups over the admin API of a running node."""

import base64
from urllib.parse import quote

from tests.admin.api.running_node import RunningNode
from tests.support.polling import wait_for

from perdure.cluster.metadata.raft.member_storage import decode_backup


def test_log_of_partition_is_described(server: RunningNode) -> None:
    logs = server.admin("GET", "/perdure/logs").json()["logs"]
    assert [row["partition"] for row in logs] == [0, 1, 2]
    assert all(row["leader"] == row["nodeset"][0] for row in logs)
    detail = server.admin("GET", "/perdure/logs/0").json()
    assert detail["chain"][-1]["is_open"] is True
    assert "tail_lsn" not in detail["chain"][-1]
    assert server.admin("GET", "/perdure/logs/9").status == 404


def test_verify_log_keeps_its_result(server: RunningNode) -> None:
    assert server.admin("GET", "/perdure/logs/2/verify").status == 404
    begun = server.admin("POST", "/perdure/logs/2/verify")
    assert begun.status == 202
    done = wait_for(
        lambda: server.admin("GET", "/perdure/logs/2/verify").json(),
        lambda row: not row["is_under_way"],
    )
    assert done["is_sound"] is True
    assert done["ended_at"] >= done["began_at"]
    assert all(row["absent"] == [] and row["missing"] == [] for row in done["segments"])


def test_single_node_rejects_seal_and_reconfigure(server: RunningNode) -> None:
    for verb in ("seal", "reconfigure"):
        refused = server.admin("PATCH", f"/perdure/logs/0/{verb}")
        assert (refused.status, refused.json()["restate_code"]) == (409, "MEMB0001")
    refused = server.admin("GET", "/perdure/logs/0/unsafe-close")
    assert (refused.status, refused.json()["restate_code"]) == (409, "MEMB0001")


def test_registers_are_shown_as_json(server: RunningNode) -> None:
    status = server.admin("GET", "/perdure/metadata").json()
    assert (status["backend"], status["places"]) == ("local", [])
    rows = server.admin("GET", "/perdure/metadata/registers?prefix=p/").json()["registers"]
    assert [row["key"] for row in rows] == ["p/0", "p/1", "p/2"]
    assert rows[0]["value"]["chain"][-1]["writer"]["generation"] == 1
    one = server.admin("GET", f"/perdure/metadata/registers/{quote('nodes/1', safe='')}").json()
    assert one["value"]["name"] and one["version"] >= 1
    assert server.admin("GET", "/perdure/metadata/registers/nowhere").status == 404


def test_metadata_backup_has_all_registers(server: RunningNode) -> None:
    document = server.admin("GET", "/perdure/metadata/backup").json()
    fingerprint, registers = decode_backup(base64.b64decode(document["content"]))
    assert fingerprint == document["fingerprint"]
    found = server.admin("GET", "/perdure/metadata/registers").json()["registers"]
    versions = {row["key"]: row["version"] for row in found}
    assert versions.keys() == registers.keys()
    for key, saved in registers.items():
        # The backup is audited, and the audit log publishes its head in the background.
        assert key.startswith("audit/") or versions[key] == saved.version
