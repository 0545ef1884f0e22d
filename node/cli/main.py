"""A backward-compatible alias of ``perdure.cli.main``, for programs that embed the CLI."""

from perdure.cli.main import main

__all__ = ["main"]
