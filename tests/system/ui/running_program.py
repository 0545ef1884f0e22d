"""Runs a program under ``perdure dev``, so that the web UI can inspect its code."""

from pathlib import Path

from tests.system.ui.running_shop import RunningNode

INSPECT = "Inspect code and arguments"


class RunningProgram(RunningNode):
    """``perdure dev`` with a program and a decoder."""

    def __init__(self, program: Path, folder: Path, decoder_url: str) -> None:
        flags = ("--set", f"ui.decoder-url={decoder_url}") if decoder_url else ()
        settings = {"BOOKINGS_FOLDER": str(folder)}
        super().__init__(folder, "dev", str(program), "--no-reload", *flags, settings=settings)
