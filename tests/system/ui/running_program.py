"""Runs a program under ``perdure dev``, so that the web UI can inspect its code."""

import os
from pathlib import Path

from tests.system.ui.orders import Shop
from tests.system.ui.running_shop import RunningShop

INSPECT = "Inspect code and arguments"


class RunningProgram(RunningShop):
    """``perdure dev`` with a program and a decoder."""

    def __init__(self, program: Path, folder: Path, decoder_url: str) -> None:
        self._processes = []
        node = self._start(
            *("dev", str(program), "--json", "--no-reload", "--base-dir", str(folder / "data")),
            *("--ingress", "127.0.0.1:0", "--admin", "127.0.0.1:0"),
            *(("--set", f"ui.decoder-url={decoder_url}") if decoder_url else ()),
            environment={**os.environ, "BOOKINGS_FOLDER": str(folder)},
        )
        self.url = str(node["admin_url"]).rstrip("/")
        self.shop = Shop(str(node["ingress_url"]))
