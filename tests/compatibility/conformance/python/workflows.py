"""A workflow whose run handler waits for a promise that other handlers complete."""

from datetime import timedelta
from typing import Any

from restate import TerminalError, Workflow, WorkflowContext, WorkflowSharedContext
from tests.compatibility.conformance.python.basics import QUICK_RETRIES


def services(prefix: str) -> list[Any]:
    workflow = Workflow(
        f"{prefix}Workflow",
        inactivity_timeout=timedelta(milliseconds=50),
        invocation_retry_policy=QUICK_RETRIES,
    )

    @workflow.main()
    async def run(ctx: WorkflowContext, value: str) -> str:
        ctx.set("status", "waiting")
        try:
            decision = await ctx.promise("decision", type_hint=str).value()
        except TerminalError as error:
            decision = f"{error.status_code} {error.message}"
        ctx.set("status", "done")
        return f"{value} {decision}"

    @workflow.handler()
    async def approve(ctx: WorkflowSharedContext, decision: str) -> None:
        await ctx.promise("decision", type_hint=str).resolve(decision)

    @workflow.handler()
    async def reject(ctx: WorkflowSharedContext, reason: str) -> None:
        await ctx.promise("decision", type_hint=str).reject(reason)

    @workflow.handler()
    async def peek(ctx: WorkflowSharedContext) -> Any:
        return await ctx.promise("decision", type_hint=str).peek()

    @workflow.handler()
    async def wait(ctx: WorkflowSharedContext) -> str:
        return await ctx.promise("decision", type_hint=str).value()

    @workflow.handler()
    async def status(ctx: WorkflowSharedContext) -> Any:
        return await ctx.get("status", type_hint=str)

    return [workflow]
