"""The chart's pre-upgrade hook: removes the nodes of the pods that are named as arguments.

It runs in the installed image, which may be an earlier release, so it uses only the command line.
"""

import json
import subprocess
import sys
import time
from typing import Any


def main(pods: list[str]) -> None:
    status = _read_status()
    members = {_pod_of(node) for node in status["nodes"]}
    _check_final_count(status, members.intersection(pods))
    for pod in pods:
        if pod not in members:
            sys.stderr.write(f"{pod} is not a member of the cluster.\n")
        elif subprocess.call(["perdure", "nodes", "remove", pod, "--drain", "--yes"]):
            sys.exit(f"{pod} was not removed.")


def _read_status() -> dict[str, Any]:
    # Some network plugins let a new pod connect only after a few seconds.
    for seconds in (0, 2, 5, 10):
        time.sleep(seconds)
        result = subprocess.run(["perdure", "cluster", "status", "--json"], stdout=subprocess.PIPE)
        # The exit status doesn't matter, because a cluster with problems can still be shrunk.
        status: dict[str, Any] = json.loads(result.stdout or "{}")
        if "nodes" in status:
            return status
    sys.exit("No node was removed, because the cluster's status can't be read.")


def _check_final_count(status: dict[str, Any], surplus: set[str]) -> None:
    """Exits if the cluster would refuse the last removal, after the others had become permanent."""
    copies, nodes = status["replication"], status["nodes"]
    active = [node for node in nodes if node["worker"] == "active"]
    leaving = [node for node in active if _pod_of(node) in surplus]
    count = len({_pod_of(node) for node in active} - surplus)
    needs_spare = copies > 2 and any(node["state"] != "dead" for node in leaving)
    if leaving and count < copies + needs_spare:
        sys.exit(
            f"No node was removed. Each record needs {copies} copies, so {count} nodes couldn't "
            f"keep writing during a restart. First run `perdure cluster copies --log "
            f"{(count + 1) // 2}`, or remove the nodes yourself with `perdure nodes remove NODE "
            "--drain --accept-no-spare`. Then repeat the upgrade."
        )


def _pod_of(node: dict[str, Any]) -> str:
    return str(node.get("host") or node["name"])


if __name__ == "__main__":
    main(sys.argv[1:])
