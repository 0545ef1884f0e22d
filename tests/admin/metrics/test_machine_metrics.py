"""Merging the metrics of several engine processes."""

import asyncio
from pathlib import Path

from perdure.admin.metrics.machine_metrics import merge, scrape_processes


def _family(name: str, *nodes: str) -> bytes:
    samples = "".join(f'{name}{{node_name="{node}"}} 1.0\n' for node in nodes)
    return f"# HELP {name} A meaning.\n# TYPE {name} gauge\n{samples}".encode()


def test_each_metric_is_described_once_with_all_its_samples() -> None:
    first, second = _family("a", "n1") + _family("b", "n1"), _family("c", "n2") + _family("a", "n2")
    assert merge([first, second]) == (
        _family("a", "n1", "n2") + _family("b", "n1") + _family("c", "n2")
    )


def test_process_that_is_down_is_left_out(tmp_path: Path) -> None:
    assert asyncio.run(scrape_processes([tmp_path / "admin.sock"])) == []
