"""Warns of an empty workflow key, which usually comes from a value that was never filled in."""

from perdure.sdk.mistakes import isolating_check, warn_of_mistake


@isolating_check()
def warn_of_empty_key(workflow: str) -> None:
    """Logs a warning. The key stays valid, because a program may have a single such workflow."""
    warn_of_mistake(
        "empty-key",
        f"workflow {workflow} is started with an empty key. All such calls refer to the same "
        "workflow, so the input of later ones can be lost. Pass a key that identifies the job",
    )
