"""Ties each cell of the manual's table of what is durable to the entry that demonstrates it."""

import ast
from pathlib import Path

import pytest

FOLDER = Path(__file__).parent
# For each column, a pattern that matches its modules, and the entry for each row.
ENTRIES = {
    "pydantic-ai": (
        "test_pydantic*.py",
        {
            "Model request": "test_rate_limit",
            "Structured output": "test_structured_output",
            "Streamed events": "test_streamed_events",
            "`async` tool": "test_async_tool",
            "Plain `def` tool": "test_parallel_plain_tools",
            "Tool that rejects its arguments": "test_handled_tool_error",
            "Subagent in an `async` tool": "test_subagent_in_an_async_tool",
            "Subagent in a step": "test_subagent_in_a_plain_tool",
            "MCP call": "test_stateless_server",
            "MCP session state": "test_session_is_lost_in_a_suspension",
        },
    ),
    "OpenAI Agents": (
        "test_openai*.py",
        {
            "Model request": "test_rate_limit",
            "Structured output": "test_strict_structured_output",
            "Streamed events": "test_stream_events",
            "`async` tool": "test_async_tool_changes_the_context_of_dynamic_instructions",
            "Plain `def` tool": "test_synchronous_step_as_tool",
            "Tool that rejects its arguments": "test_tool_rejects_its_arguments",
            "Subagent in an `async` tool": "test_subagent_in_async_tool",
            "Subagent in a step": "test_subagent_in_step",
            "MCP call": "test_mcp_tool",
            "MCP session state": "test_stateful_mcp_server",
        },
    ),
    "Google ADK": (
        "test_google*.py",
        {
            "Model request": "test_conversation",
            "Structured output": "test_structured_output",
            "Streamed events": "test_streamed_events",
            "`async` tool": "test_async_tool",
            "Plain `def` tool": "test_parallel_tools_that_are_steps",
            "Tool that rejects its arguments": "test_handled_tool_error",
            "Subagent in an `async` tool": "test_agent_as_a_tool",
            "Subagent in a step": "test_subagent_in_a_step",
            "MCP call": "test_mcp_toolset",
            "MCP session state": "test_mcp_toolset",
        },
    ),
    "LangChain, LangGraph": (
        "test_lang*.py",
        {
            "Model request": "test_parallel_tools",
            "Structured output": "test_structured_output",
            "Streamed events": "test_events_of_agent",
            "`async` tool": "test_async_tool",
            "Plain `def` tool": "test_parallel_tools",
            "Tool that rejects its arguments": "test_tool_error_middleware",
            "Subagent in an `async` tool": "test_subagent_is_rate_limited",
            "Subagent in a step": "test_plain_node_fails_after_its_subagent",
            "MCP call": "test_mcp_tool",
            "MCP session state": "test_stateful_mcp_server",
        },
    ),
}


def read_column(framework):
    section = (FOLDER.parents[2] / "docs/agents.md").read_text().split("## What is durable")[1]
    table = next(each for each in section.split("\n\n") if each.startswith("|"))
    header, _, *rows = ([cell.strip() for cell in row.split("|")] for row in table.splitlines())
    return {row[1]: cell for row in rows if (cell := row[header.index(framework)])}


def read_decorators(pattern):
    return {
        node.name: {ast.unparse(each).partition("(")[0] for each in node.decorator_list}
        for path in FOLDER.glob(pattern)
        for node in ast.parse(path.read_text()).body
        if isinstance(node, ast.FunctionDef)
    }


@pytest.mark.parametrize("framework", ENTRIES)
def test_each_cell_has_an_entry_that_agrees_unless_the_cell_mentions_a_warning(framework):
    pattern, entries = ENTRIES[framework]
    cells, decorators = read_column(framework), read_decorators(pattern)
    assert cells.keys() == entries.keys()
    for row, cell in cells.items():
        assert ("reports" if "warning" in cell else "agrees") in decorators[entries[row]], row
