"""Shell completion for command-line arguments."""

from typing import TYPE_CHECKING

import click

if TYPE_CHECKING:  # at runtime, this is imported only during completion
    from click.shell_completion import CompletionItem


def complete_file(
    context: click.Context, parameter: click.Parameter, incomplete: str
) -> "list[CompletionItem]":
    """Tells the shell to complete the argument as a file path."""
    from click.shell_completion import CompletionItem

    return [CompletionItem(incomplete, type="file")]
