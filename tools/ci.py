"""Detects CI, where a missing tool is a failure rather than a reason to skip."""

import os


def is_ci() -> bool:
    return os.environ.get("CI", "").lower() not in ("", "0", "false")
