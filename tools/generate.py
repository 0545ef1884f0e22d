"""Refreshes every generated file in the repository: ``make generate``.

The budgets in ``tests/system/budgets`` are left alone, because changing one is a deliberate
decision.
"""

import shlex
import subprocess
import sys

from tools.chart_files import write_chart_files
from tools.repository import ROOT
from tools.website import llms_text

# Each page, and the module that prints it.
_PAGES = {
    "docs/admin-api.md": "tools.admin_api_reference",
    "docs/cli.md": "tools.cli_reference",
    "docs/configuration.md": "tools.configuration_reference",
    "docs/errors/README.md": "tools.error_index",
    "docs/metrics.md": "tools.metrics_reference",
    "docs/python/api.md": "tools.api_reference",
}
# The tests that update their expected output when they run with --rewrite.
REWRITING_TESTS = (
    "tests/compatibility/contracts",
    "tests/compatibility/golden",
    "tests/access/test_permissions.py",
    "tests/repository/test_install.py",
)


def main() -> None:
    # The bindings come first, because the other generators import them.
    print("Generating the protobuf bindings", flush=True)
    sources = sorted(path.relative_to(ROOT).as_posix() for path in ROOT.glob("proto/**/*.proto"))
    options = ("--proto_path=perdure/proto=proto", "--python_out=src", "--pyi_out=src")
    _run_module("grpc_tools.protoc", *options, *(f"perdure/{source}" for source in sources))
    for page, module in _PAGES.items():
        print(f"Generating {page}", flush=True)
        (ROOT / page).write_text(_run_module(module), encoding="utf-8")
    print("Generating docs/llms.txt", flush=True)
    (ROOT / "docs/llms.txt").write_text(llms_text(""), encoding="utf-8")
    print("Copying the manifests into the Helm chart", flush=True)
    write_chart_files()
    print(f"Updating the files checked by {', '.join(REWRITING_TESTS)}", flush=True)
    _run_module("pytest", "--quiet", "--rewrite", *REWRITING_TESTS)
    print("Done. Review any changes with `git diff`.")


def _run_module(module: str, *arguments: str) -> str:
    """Runs a module in a new interpreter and returns its output. Exits if the module fails."""
    command = [sys.executable, "-X", "utf8", "-m", module, *arguments]
    result = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, encoding="utf-8")
    if result.returncode != 0:
        sys.exit(f"{result.stdout}This command failed: {shlex.join(command)}")
    return result.stdout


if __name__ == "__main__":
    main()
