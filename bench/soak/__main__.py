"""``python -m bench.soak``: runs a steady mixed load, and reports what keeps growing.

By default, a single node runs undisturbed. With ``--cluster``, three nodes go through faults and
deploys. The exit code is 1 if anything had an unexpected result, and 2 if this machine can't run a
cluster.
"""

import argparse
import random
import sys
from functools import partial

from bench import sandbox
from bench.soak import single_node


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=15)
    parser.add_argument("--rate", type=float, default=1, help="rounds of the load per second")
    parser.add_argument("--cluster", action="store_true", help="needs root")
    parser.add_argument("--seed", type=int, help="of the cluster's faults; default: random")
    options = parser.parse_args()
    if options.minutes < 0.5:
        parser.error("--minutes must be at least 0.5")
    if options.cluster:
        from bench.soak import cluster  # It needs the libraries of the chaos tests.

        seed = random.randrange(100_000) if options.seed is None else options.seed
        return cluster.soak(options.minutes, options.rate, seed)
    if options.seed is not None:
        parser.error("--seed requires --cluster")
    return sandbox.run("bench.soak", partial(single_node.soak, options.minutes, options.rate))


if __name__ == "__main__":
    sys.exit(main())
