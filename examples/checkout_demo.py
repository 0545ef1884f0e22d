"""``python -m examples.checkout_demo``: a service that uses Restate's SDK survives a server crash.

Starts perdure in an empty directory, along with a checkout service that uses the unmodified SDK.
The demo kills perdure during the checkout, restarts it, and checks that the service ran each step
once. It exits with code 1 otherwise.
"""

import argparse
import json
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from examples.processes import (
    BOLD,
    CYAN,
    GREEN,
    RED,
    ROOT,
    Broken,
    Timeline,
    free_port,
    get,
    node,
    post,
    request,
    spawn,
    stop,
    wait_until,
)

CLEARING_MS = 1_500
ORDER = {"item": "tea", "count": 2, "clearing_ms": CLEARING_MS}
STOCK = 10
# The service must execute each of these exactly once.
STEPS = ["step reserve 2 tea", "step charge", "step ship"]


class Server:
    """A perdure process that can be killed and restarted with the same ports and directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._ports = [free_port(preferred) for preferred in (8080, 9070, 5122)]
        self.ingress = f"http://127.0.0.1:{self._ports[0]}"
        self.admin = f"http://127.0.0.1:{self._ports[1]}"
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> float:
        """Starts the server and returns how many seconds it took to become ready."""
        ingress, admin, node = (f"127.0.0.1:{port}" for port in self._ports)
        command = [sys.executable, "-m", "perdure", "server", "--base-dir", str(self._directory)]
        command += ["--ingress-address", ingress, "--admin-address", admin, "--bind-address", node]
        began = time.monotonic()
        self._process = spawn(command, self._directory.parent / "server.log", {})
        wait_until(self._is_healthy, "perdure is healthy", self._process)
        return time.monotonic() - began

    def kill(self) -> None:
        assert self._process is not None
        self._process.send_signal(signal.SIGKILL)
        self._process.wait()

    def stop(self) -> None:
        stop(self._process)

    def _is_healthy(self) -> bool:
        try:
            return all(request(f"{url}/health")[0] == 200 for url in (self.admin, self._reserved))
        except OSError:
            return False

    @property
    def _reserved(self) -> str:
        return f"{self.ingress}/restate"


class Steps:
    """The file to which the service writes each step that it executes."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def lines(self) -> list[str]:
        return self.path.read_text().splitlines() if self.path.exists() else []

    def wait(self, line: str, count: int = 1) -> None:
        wait_until(lambda: self.lines().count(line) >= count, f"{count} lines {line!r}")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m examples.checkout_demo", description=__doc__)
    parser.add_argument("--directory", type=Path, help="keep data and logs in this directory")
    parser.add_argument(
        "--typescript",
        action="store_true",
        help="use the service in TypeScript (after npm install in examples/typescript)",
    )
    arguments = parser.parse_args()
    kept: Path | None = arguments.directory
    command = [sys.executable, "-m", "examples.python.checkout"]
    if arguments.typescript:
        command = [node(), str(ROOT / "examples" / "typescript" / "checkout.ts")]
    if kept is not None:
        kept.mkdir(parents=True, exist_ok=True)
        return run(kept.resolve(), command)
    with tempfile.TemporaryDirectory(prefix="perdure-demo-") as directory:
        return run(Path(directory), command)


def run(directory: Path, command: list[str]) -> int:
    """Runs the demo, and stops all child processes at the end."""
    timeline = Timeline()
    server = Server(directory / "data")
    port = free_port(9080)
    steps = Steps(directory / "steps.log")
    steps.path.unlink(missing_ok=True)
    service: subprocess.Popen[bytes] | None = None
    print(f"\n  {timeline.paint('A checkout that survives kill -9', BOLD)}\n")
    try:
        environment = {"PORT": str(port), "STEPS_FILE": str(steps.path)}
        service = spawn(command, directory / "service.log", environment)
        play(timeline, server, f"http://127.0.0.1:{port}", steps)
    except Broken as broken:
        timeline.show(f"BROKEN: {broken}", RED)
        return 1
    finally:
        server.stop()
        stop(service)
    print(f"\n  {timeline.paint('All checks passed.', BOLD)} See examples/python/checkout.py.\n")
    return 0


def play(timeline: Timeline, server: Server, service: str, steps: Steps) -> None:
    """Starts perdure, orders, kills and restarts perdure, confirms the order, checks the result."""
    started = server.start()
    timeline.show("perdure is ready", GREEN, f"started in {started * 1000:.0f} ms")
    wait_until(lambda: try_register(server, service), "the service is registered")
    timeline.show("the checkout service is registered", detail=service)
    order = f"order-{time.time_ns()}"
    flow = f"{server.ingress}/Checkout/{order}"
    post(f"{server.ingress}/Stock/tea/refill", STOCK)
    invocation = post(f"{flow}/run/send", ORDER)["invocationId"]
    timeline.show("two packets of tea are ordered", CYAN, invocation)
    steps.wait("waiting for the bank")
    timeline.show("stock reserved and card charged; the checkout sleeps", CYAN)

    server.kill()
    killed = time.monotonic()
    timeline.show("perdure is killed with SIGKILL", RED)
    restarted = server.start()
    timeline.show("perdure is ready again", GREEN, f"started in {restarted * 1000:.0f} ms")
    steps.wait("attempt", 2)
    elapsed = time.monotonic() - killed
    timeline.show("the checkout resumes", GREEN, f"{elapsed * 1000:.0f} ms after the kill")

    name = wait_until(
        lambda: post(f"{flow}/confirmation", None), "the checkout waits for the confirmation"
    )
    timeline.show("payment cleared; waiting for the customer to confirm", CYAN)
    request(f"{server.ingress}/perdure/awakeables/{name}/resolve", b'"yes, please"')
    confirmed = time.monotonic()
    timeline.show("confirmed over HTTP", CYAN)
    receipt = get(f"{server.ingress}/perdure/workflow/Checkout/{order}/attach")
    took = time.monotonic() - confirmed
    timeline.show("shipped", GREEN, f"{took * 1000:.0f} ms after the confirmation")
    check(timeline, steps, receipt, order, server)


def check(
    timeline: Timeline, steps: Steps, receipt: dict[str, Any], order: str, server: Server
) -> None:
    """Checks the receipt, the executed steps and the stock against their expected values.

    Raises:
        Broken: one of them differs.
    """
    expected = {
        "payment": f"payment-{order}",
        "parcel": f"parcel-{order}",
        "stock_left": STOCK - 2,
        "confirmed": "yes, please",
    }
    if receipt != expected:
        raise Broken(f"the receipt says {receipt}, not {expected}")
    lines = steps.lines()
    attempts = lines.count("attempt")
    print(f"\n  Steps that the service executed in {attempts} attempts of the checkout:\n")
    for step in STEPS:
        count = lines.count(step)
        mark, colour = ("✓", GREEN) if count == 1 else ("✗", RED)
        print(f"    {timeline.paint(f'{mark} {count}x', colour)} {step.removeprefix('step ')}")
    done = [line for line in lines if line.startswith("step ")]
    if done != STEPS:
        raise Broken(f"the steps were {done}, not {STEPS}")
    left = post(f"{server.ingress}/Stock/tea/refill", 0)
    if left != STOCK - 2:
        raise Broken(f"{left} packets are left, not {STOCK - 2}")


def try_register(server: Server, service: str) -> bool:
    """Tries to register the service, which may not be listening yet. Returns True on success."""
    status, _ = request(f"{server.admin}/deployments", json.dumps({"uri": service}).encode())
    return status in (200, 201)


if __name__ == "__main__":
    sys.exit(main())
