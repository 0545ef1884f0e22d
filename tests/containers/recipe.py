"""Reads the README's commands for Docker Compose, so that the tests run what users copy."""

import re
from dataclasses import dataclass

from tools.repository import ROOT


@dataclass(frozen=True, slots=True)
class Recipe:
    """The README's shell commands, in their order."""

    folder: str
    """Where to run them, relative to the repository's root."""
    start: list[str]
    call: str
    add_node: str
    list_nodes: str


def read_recipe() -> Recipe:
    section = (ROOT / "README.md").read_text().partition("## Running a cluster")[2]
    (folder,) = re.findall(r"run this in\s`(.*?)`", section)
    blocks = re.findall(r"```shell\n(.*?)```", section, re.DOTALL)
    lines = "".join(block for block in blocks if "docker compose" in block).splitlines()
    *start, call, add_node, list_nodes = lines
    return Recipe(folder, start, call, add_node, list_nodes)
