"""Refreshes constraints.txt: ``make constraints``.

One resolution covers every extra, dependency group, platform and supported Python version. Unlike
a lock file, the result has no download addresses, so it works with any package index.
"""

import argparse
import tomllib

from tools.environments import run_uv
from tools.repository import ROOT

# A newer release may not have reached every mirror yet, and is the most likely to be yanked.
_AGE_MIN = "7 days"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tools.constraints", description=__doc__)
    parser.add_argument("--keep", action="store_true", help="keep the pins that are still valid")
    arguments = parser.parse_args()
    document = tomllib.loads((ROOT / "pyproject.toml").read_text())
    oldest_python = document["project"]["requires-python"].removeprefix(">=")
    run_uv(
        *("pip", "compile", "--directory", ROOT, "pyproject.toml", "--all-extras"),
        *(f"--group={group}" for group in document["dependency-groups"]),
        *("--universal", f"--python-version={oldest_python}", "--no-emit-package=perdure"),
        *("--no-annotate", "--custom-compile-command=make constraints"),
        *(() if arguments.keep else ("--upgrade", f"--exclude-newer={_AGE_MIN}")),
        "--output-file=constraints.txt",
    )


if __name__ == "__main__":
    main()
