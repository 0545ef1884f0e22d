"""The root of the checkout, and its top-level packages: the folders that have a DESIGN.md."""

from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = tuple(sorted(path.parent.name for path in ROOT.glob("*/DESIGN.md")))
SOURCES = (*PACKAGES, "src/perdure/django")
