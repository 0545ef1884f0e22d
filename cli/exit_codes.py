"""The exit codes of the ``perdure`` command, and the mapping from errors to exit codes."""

from typing import Final

from perdure.core.errors import (
    AddressInUse,
    DestinationMissing,
    InvalidConfiguration,
    NodeUnreachable,
    PerdureError,
    UnexpectedAnswer,
    UnreadableConfiguration,
)

FAILED: Final = 1
USAGE: Final = 2
CONFIGURATION: Final = 3
START: Final = 4
UNREACHABLE: Final = 5
BUG: Final = 70
INTERRUPTED: Final = 130

MEANINGS: Final = {
    0: "Success",
    FAILED: "The node rejected the request, a check failed, or the node stopped after a failure",
    USAGE: "Invalid command line",
    CONFIGURATION: "Invalid configuration",
    START: "The node can't start: its address is in use or its data directory is unusable",
    UNREACHABLE: "No node responded at the admin URL",
    BUG: "Internal error (a bug in perdure)",
    INTERRUPTED: "Interrupted, or a confirmation prompt was declined",
}


def exit_code(error: PerdureError) -> int:
    match error:
        case InvalidConfiguration() | UnreadableConfiguration() | DestinationMissing():
            return CONFIGURATION
        case AddressInUse():
            return START
        case NodeUnreachable() | UnexpectedAnswer():
            return UNREACHABLE
        case _:
            is_start = error.code.startswith(("DIR", "LOG", "STO", "PART"))
            return START if is_start else FAILED
