"""Runs a steady load, and checks that no accepted call is lost or repeated.

With --url, the load runs against your own cluster while you break things. Otherwise, a node or a
cluster runs on this machine with faults and deploys, which needs root, and growth fails the run.
The exit code is 0 if the run passed, 1 if it failed, and 2 if there is no verdict.
"""

import argparse
import math
import random
import sys
from urllib.parse import urlsplit

from perdure.node.process_setup import allow_open_files


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.soak", description=__doc__)
    target = parser.add_mutually_exclusive_group()
    target.add_argument("--cluster", action="store_true", help="run three nodes instead of one")
    target.add_argument(
        "--url", action="append", type=url, help="a load balancer or a node's ingress; repeatable"
    )
    parser.add_argument("--minutes", type=positive, default=30, help="default: 30")
    parser.add_argument(
        "--rate", type=positive, help="calls per second; default: half of the measured capacity"
    )
    parser.add_argument("--seed", type=int, help="repeats the order of faults; default: random")
    parser.add_argument(
        "--stored", type=positive, default=0, help="finished invocations to store beforehand"
    )
    options = parser.parse_args()
    allow_open_files()  # During an outage, each waiting call holds a connection.
    if options.url:
        from bench.soak import remote

        if options.seed is not None:
            parser.error("--seed has no effect with --url, which injects no faults")
        if options.stored:
            parser.error("--stored can't fill the cluster at --url")
        return remote.soak(options.url, options.minutes, options.rate)
    from bench.soak import local  # It needs Linux, and the libraries of the chaos tests.

    seed = random.randrange(100_000) if options.seed is None else options.seed
    nodes = 3 if options.cluster else 1
    return local.soak(nodes, options.minutes, options.rate, seed, round(options.stored))


def positive(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError("must be a positive number")
    return float(text)


def url(text: str) -> str:
    parts = urlsplit(text)
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.port == 0:
        raise argparse.ArgumentTypeError(f"expected a URL such as http://ash:8080, not {text!r}")
    return text


if __name__ == "__main__":
    sys.exit(main())
