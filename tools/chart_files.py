"""Copies the Kustomize manifests that the Helm chart renders into the chart's folder.

Helm reads only files inside a chart, and Flux drops symlinks when it fetches a repository.
"""

import shutil
from pathlib import Path

from tools.repository import ROOT

FOLDER = ROOT / "deploy/chart/files"
_SOURCES = ("deploy/kubernetes/base", "deploy/kubernetes/components/zones")


def render_chart_files() -> dict[Path, str]:
    """Returns the text of each copy, by its path."""
    return {
        FOLDER / path.parent.name / path.name: (
            f"# Generated from {source}/{path.name} by `make generate`. Do not edit.\n"
            + path.read_text(encoding="utf-8")
        )
        for source in _SOURCES
        for path in (ROOT / source).glob("*.yaml")
    }


def write_chart_files() -> None:
    shutil.rmtree(FOLDER, ignore_errors=True)
    for path, text in render_chart_files().items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
