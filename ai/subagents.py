"""Warns of an agent that runs inside a tool's step, where none of its work is recorded."""

from perdure.sdk.mistakes import isolating_check, warn_of_mistake
from perdure.sdk.source_location import describe_function
from perdure.sdk.steps.current_step import running_step


@isolating_check()
def warn_of_subagent(tool: object, advice: str) -> None:
    """Logs a warning if the caller is in a step that may be repeated.

    Args:
        tool: The function of the outer agent's tool, or None if there is no outer agent.
        advice: How to run a durable subagent in this framework.
    """
    step = running_step.get()
    if tool is not None and step is not None and step._is_repeatable:
        warn_of_mistake(
            "agent-in-step",
            f"the tool at {describe_function(tool)} runs an agent inside step {step.name}, so each "
            f"retry of that step repeats all of the agent's requests and tool calls. {advice}",
        )
