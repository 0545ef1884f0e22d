"""Describes the hardware that a report was measured on."""

import os
import platform
import re
from pathlib import Path


def describe_machine() -> str:
    """Returns the operating system, the CPU's model and the number of cores."""
    # On ARM, the kernel may report no model name.
    model = re.search(r"^model name\s*: (.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    cpu = model[1] if model else platform.machine()
    return f"{platform.platform()}, {cpu}, {os.cpu_count()} cores"
