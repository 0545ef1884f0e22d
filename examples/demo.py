"""``make demo``: a purchase resumes after every process is killed halfway through it.

Tries the README's example as it would be deployed in production: it runs
``examples/python/shop.py`` with ``perdure up`` and makes a purchase. Exits with code 1 unless the
card was charged exactly once.
"""

import argparse
import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from examples import checkout_demo
from examples.processes import (
    BOLD,
    CYAN,
    GREEN,
    RED,
    ROOT,
    Broken,
    Timeline,
    free_port,
    request,
    wait_until,
)

PROGRAM = "examples/python/shop.py"
PURCHASE = {"item": "tea", "card": "4242"}
ANSWER = "payment 1, 9 left"
CHARGE = "charging 990 cents to 4242"


class Shop:
    """The server and the worker that runs the shop."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._log = folder / "shop.log"
        self._ingress, self._admin = (f"127.0.0.1:{free_port(port)}" for port in (8080, 9070))
        self.url = f"{self._ingress}/Shop/buy"
        self._process: subprocess.Popen[bytes] | None = None
        self._starts = 0

    def start(self) -> float:
        """Starts the server and returns how many seconds it took to become ready."""
        command = [sys.executable, "-m", "perdure", "up", PROGRAM, "--processes", "1"]
        command += ["--base-dir", str(self._folder / "data"), "--bind-address", "127.0.0.1:0"]
        command += ["--ingress-address", self._ingress, "--admin-address", self._admin]
        began = time.monotonic()
        self._starts += 1
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                command,
                cwd=ROOT,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        wait_until(self._can_be_called, "the shop is ready", self._process)
        return time.monotonic() - began

    def kill(self) -> None:
        """Kills the server with SIGKILL. Its worker exits with it."""
        if self._process is not None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
            self._process = None

    def buy(self) -> object:
        """Makes a purchase and returns the response. The idempotency key deduplicates retries."""
        status, body = request(
            f"http://{self.url}",
            json.dumps(PURCHASE).encode(),
            {"idempotency-key": "order-1"},
        )
        return json.loads(body) if status == 200 else None

    def count_charges(self) -> int:
        return self._log.read_text().count(CHARGE)

    def _can_be_called(self) -> bool:
        return self._log.read_text().count("can be called.") == self._starts


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m examples.demo", description=__doc__)
    parser.add_argument("--directory", type=Path, help="keep data and logs in this directory")
    parser.add_argument(
        "--typescript",
        action="store_true",
        help="run examples.checkout_demo with its service in TypeScript instead",
    )
    arguments = parser.parse_args()
    if arguments.typescript:
        return checkout_demo.main()
    if arguments.directory is not None:
        arguments.directory.mkdir(parents=True, exist_ok=True)
        return run(arguments.directory.resolve())
    with tempfile.TemporaryDirectory(prefix="perdure-demo-") as folder:
        return run(Path(folder))


def run(folder: Path) -> int:
    timeline = Timeline()
    shop = Shop(folder)
    print(f"\n  {timeline.paint('A purchase that survives kill -9', BOLD)}\n")
    try:
        play(timeline, shop)
    except Broken as broken:
        timeline.show(f"BROKEN: {broken}", RED)
        return 1
    finally:
        shop.kill()
    print(f"\n  {timeline.paint('All checks passed.', BOLD)} The code is in {PROGRAM}.\n")
    return 0


def play(timeline: Timeline, shop: Shop) -> None:
    """Starts a purchase, kills and restarts everything, and then fetches the result.

    Raises:
        Broken: the answer is wrong, or the card was not charged once.
    """
    timeline.show(f"$ perdure up {PROGRAM}")
    timeline.show("the shop is ready", GREEN, f"started in {shop.start():.1f} s")
    timeline.show(f"$ curl {shop.url} ...", detail=json.dumps(PURCHASE))
    customer = threading.Thread(target=_lose_connection, args=[shop])
    customer.start()
    wait_until(shop.count_charges, "the card is charged")
    timeline.show(CHARGE, CYAN, "a recorded step; now the purchase sleeps for 10 s")
    time.sleep(0.5)  # a human's reaction time

    shop.kill()
    customer.join()
    timeline.show("$ kill -9", RED, "kills the server and worker, and disconnects the customer")
    timeline.show(f"$ perdure up {PROGRAM}")
    timeline.show("the shop is ready again", GREEN, f"started in {shop.start():.1f} s")
    timeline.show(f"$ curl {shop.url} ...", detail="retrying the same request")
    answer = shop.buy()
    timeline.show(f"{answer}", GREEN)
    if answer != ANSWER:
        raise Broken(f"the answer should be {ANSWER!r}")
    if (charges := shop.count_charges()) != 1:
        raise Broken(f"the card was charged {charges} times")
    timeline.show("the card was charged once", GREEN)


def _lose_connection(shop: Shop) -> None:
    with contextlib.suppress(OSError):
        shop.buy()


if __name__ == "__main__":
    sys.exit(main())
