"""Runs what ``deploy`` describes in real containers: ``python -m tests.system.containers``."""

import argparse
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.system.containers import lab
from tests.system.containers.composed import run_compose, run_recipe
from tests.system.containers.deployed import run_kubernetes
from tests.system.containers.engine import DOCKER, PODMAN, prepare_podman, start_docker
from tests.system.containers.images import make_images
from tests.system.containers.kubernetes import start_kubernetes
from tests.system.containers.packages import ENGINES, KUBERNETES, LAB, install_debian
from tests.system.process.previous_release import PREVIOUS_RELEASE, RELEASE_COMMITS


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.containers", description=__doc__)
    parser.add_argument("test", choices=("compose", "recipe", "kubernetes"))
    engines = {engine.compose: engine for engine in (DOCKER, PODMAN)}
    parser.add_argument(
        "--compose", choices=engines, default=DOCKER.compose, help="what runs the compose file"
    )
    parser.add_argument(
        "--previous", default=RELEASE_COMMITS[PREVIOUS_RELEASE], help="the commit to upgrade from"
    )
    parser.add_argument("--keep", action="store_true", help="keep programs and images for later")
    parser.add_argument("--shell", action="store_true", help="open a shell instead of the tests")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    began = time.monotonic()
    on_kubernetes = options.test == "kubernetes"
    engine = engines[options.compose] if options.test == "compose" else DOCKER
    try:
        in_lab = on_kubernetes or engine is PODMAN or not engine.is_running()
        if in_lab and not options.inside:
            lab.check_namespaces()
            with lab.preparing():
                needed = LAB | ENGINES[engine.client]
                install_debian(needed | KUBERNETES if on_kubernetes else needed)
            return lab.run_inside(sys.argv[1:], keep=options.keep)
        if options.inside:
            with lab.preparing():
                lab.enter()
                (prepare_podman if engine is PODMAN else start_docker)()
                make_images(engine)
                if on_kubernetes:
                    start_kubernetes()
        if options.shell:
            return subprocess.run(["bash"]).returncode
        logs = Path(tempfile.mkdtemp(prefix=f"perdure-{options.test}-"))
        if on_kubernetes:
            run_kubernetes(logs)
        elif options.test == "recipe":
            run_recipe(logs)
        else:
            run_compose(engine, logs, options.previous)
        shutil.rmtree(logs)
    except lab.Missing as missing:
        print(missing, file=sys.stderr)
        return 2
    lab.say(f"All checks passed, after {(time.monotonic() - began) / 60:.0f} minutes.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
