"""The journal of an invocation as the bytes of a replay."""

import pytest
from tests.admin.api.running_node import RunningNode

from perdure.node.invoker.protocol import journal_replay
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import FrameReader, MessageType


def test_replay_has_start_and_all_entries(server: RunningNode) -> None:
    invocation = server.send("/Probe/step/send", "tea")
    length = server.wait_status(invocation, "completed")["journal_length"]
    response = server.admin("GET", f"/perdure/invocations/{invocation}/replay")
    assert response.headers["content-type"].startswith("application/vnd.restate.invocation.v")
    start, *entries = FrameReader(1 << 20).feed(response.body)
    assert start.type == MessageType.START and len(entries) == length
    found = pb.StartMessage.FromString(start.payload)
    assert (found.debug_id, found.known_entries) == (invocation, length)
    assert entries[0].type == MessageType.INPUT_COMMAND
    assert pb.InputCommandMessage.FromString(entries[0].payload).value.content == b'"tea"'


def test_oversized_journal_is_available_in_pages(
    server: RunningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    invocation = server.send("/Probe/step/send", "tea")
    length = server.wait_status(invocation, "completed")["journal_length"]
    path = f"/perdure/invocations/{invocation}/replay"
    _, *entries = FrameReader(1 << 20).feed(server.admin("GET", path).body)
    monkeypatch.setattr(journal_replay, "ADMIN_FORWARD_BYTES_MAX", 1)
    monkeypatch.setattr(journal_replay, "INSPECTION_BYTES_MAX", 1)
    assert server.admin("GET", path).status == 422
    bodies = [server.admin("GET", f"{path}?from={first}").body for first in range(length + 2)]
    (start,), *pages = (FrameReader(1 << 20).feed(body) for body in bodies)
    assert start.type == MessageType.START
    assert pages == [*([entry] for entry in entries), []]


def test_invocation_that_has_not_started_has_its_input(server: RunningNode) -> None:
    later = server.send("/Probe/echo/send?delay=1h", "x")
    response = server.admin("GET", f"/perdure/invocations/{later}/replay")
    start, entry = FrameReader(1 << 20).feed(response.body)
    assert pb.StartMessage.FromString(start.payload).known_entries == 1
    assert pb.InputCommandMessage.FromString(entry.payload).value.content == b'"x"'


def test_unknown_invocation_has_no_replay(server: RunningNode) -> None:
    unknown = "inv_1fmPlbwpWQrD0rnsHzjJVkZOYvlfu94Ctn"
    assert server.admin("GET", f"/perdure/invocations/{unknown}/replay").status == 404


@pytest.mark.parametrize("query", ["", "partition=9999", "partition=0&after=xyz"])
def test_state_scan_rejects_an_invalid_position(server: RunningNode, query: str) -> None:
    assert server.admin("GET", f"/perdure/state/Probe?{query}").status == 400
