"""Reads the README's commands for running a cluster, so that the tests run what users copy."""

import re
from dataclasses import dataclass

from tools.repository import ROOT


@dataclass(frozen=True, slots=True)
class Recipe:
    """The README's commands for Docker Compose, in their order."""

    folder: str
    """Where to run them, relative to the repository's root."""
    start: list[str]
    call: str
    add_node: str
    list_nodes: str


def read_recipe() -> Recipe:
    (folder,) = re.findall(r"run this in\s`(.*?)`", _read_section())
    *start, call, add_node, list_nodes = read_commands("docker compose")
    return Recipe(folder, start, call, add_node, list_nodes)


def read_commands(tool: str) -> list[str]:
    """Returns all commands of the code blocks that use this tool."""
    blocks = re.findall(r"```shell\n(.*?)```", _read_section(), re.DOTALL)
    return "".join(block for block in blocks if tool in block).replace("\\\n", "").splitlines()


def _read_section() -> str:
    return (ROOT / "README.md").read_text().partition("## Running a cluster")[2]
