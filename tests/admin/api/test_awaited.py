"""Identifying the invocation that an attach command waits for."""

from perdure.admin.api.invocations.awaited import attached_to
from perdure.core.hashing import workflow_invocation_id
from perdure.core.ids import format_invocation_id
from perdure.proto import service_pb2 as pb


def test_attach_to_a_scoped_workflow_names_the_run_in_that_scope():
    target = pb.WorkflowTarget(workflow_name="Signup", workflow_key="ada", scope="tenant")
    expected = format_invocation_id(workflow_invocation_id("Signup", "ada", "tenant"))
    assert attached_to(pb.AttachInvocationCommandMessage(workflow_target=target)) == expected


def test_attach_without_a_target_names_no_invocation():
    assert attached_to(pb.AttachInvocationCommandMessage()) is None
