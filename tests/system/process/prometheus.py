"""A real Prometheus that scrapes nodes and evaluates the bundled alert rules.

Each rule is loaded twice. The copy labelled ``durations="shortened"`` turns minutes into seconds,
so that an incident fires it quickly. The copy labelled ``durations="original"`` shows whether a
brief disruption, which a test can't speed up, would have alerted anyone.
"""

import json
import re
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import yaml
from tests.support.calls import request
from tests.support.child_process import ROOT, ManagedProcess, wait_listening
from tests.support.cluster import ClusterNode
from tests.support.polling import until
from tests.support.ports import free_port

PROMETHEUS = shutil.which("prometheus")

_RULES = ROOT / "deploy/prometheus/perdure.rules.yaml"
_INTERVAL_SECONDS = 2
_SPEEDUP = 60
# A range must contain several samples, even if a busy machine misses a scrape.
_RANGE_SECONDS_MIN = 5 * _INTERVAL_SECONDS
# A missed scrape restarts an alert's wait, so a busy machine might never complete a longer one.
_FOR_SECONDS_MAX = 20
_UNIT_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86400}
_RANGE_OR_OFFSET = re.compile(r"(?:(?<=\[)|(?<=offset ))\d+[smhd]\b")


class Prometheus(ManagedProcess):
    """The server, which discovers its targets from a file."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.port = free_port()
        self._targets = folder / "targets.json"
        interval = f"{_INTERVAL_SECONDS}s"
        discovery = {"files": [str(self._targets)], "refresh_interval": interval}
        config = {
            "global": {"scrape_interval": interval, "evaluation_interval": interval},
            "rule_files": ["rules.yaml"],
            "scrape_configs": [{"job_name": "perdure", "file_sd_configs": [discovery]}],
        }
        groups = [*_load_groups("original"), *map(_shorten_group, _load_groups("shortened"))]
        (folder / "prometheus.yaml").write_text(yaml.safe_dump(config))
        (folder / "rules.yaml").write_text(yaml.safe_dump({"groups": groups}))
        command = [
            "prometheus",
            "--config.file=prometheus.yaml",
            "--storage.tsdb.path=series",
            f"--web.listen-address=127.0.0.1:{self.port}",
        ]
        super().__init__("prometheus", command, folder / "prometheus.log", cwd=folder)

    def discover(self, nodes: Sequence[ClusterNode]) -> None:
        """Makes service discovery list exactly these nodes."""
        staged = self._targets.with_suffix(".new")
        targets = [f"127.0.0.1:{node.own_port}" for node in nodes]
        staged.write_text(json.dumps([{"targets": targets}]))
        staged.replace(self._targets)

    async def wait_ready(self) -> None:
        await wait_listening(self, self.port)
        await until(
            lambda: request(self.port, "GET", "/-/ready"),
            lambda response: response.status == 200,
            details=self.log_tail,
        )

    async def get(self, path: str, parameters: dict[str, str] | None = None) -> Any:
        """Returns the data from a route of the HTTP API, which must succeed."""
        response = await request(self.port, "GET", f"/api/v1/{path}?{urlencode(parameters or {})}")
        assert response.status == 200, (parameters, response.body)
        return response.json()["data"]

    async def query(self, expression: str) -> list[dict[str, str]]:
        """Returns the labels of each series in the result of an instant query."""
        return [row["metric"] for row in (await self.get("query", {"query": expression}))["result"]]

    async def wait_until(self, expression: str) -> list[dict[str, str]]:
        """Waits until a query has a result, and returns its labels."""
        return await until(lambda: self.query(expression), what=expression)

    async def wait_firing(self, alert: str, **labels: str) -> None:
        """Waits until the shortened copy of a rule fires with these labels."""
        labels |= {"alertname": alert, "alertstate": "firing", "durations": "shortened"}
        matchers = ", ".join(f'{name}="{value}"' for name, value in labels.items())
        await self.wait_until(f"ALERTS{{{matchers}}}")

    async def wait_quiet(self, *, ignoring: str = "") -> None:
        """Waits for new scrapes, and until no shortened rule but ``ignoring`` is even pending."""
        now = (await self.get("query", {"query": "time()"}))["result"][0]
        await self.wait_until(f"min(timestamp(up)) > {now + 2 * _INTERVAL_SECONDS}")
        selector = f'ALERTS{{durations="shortened", alertname!="{ignoring}"}}'
        await until(lambda: self.query(selector), lambda active: not active, what="no alerts")

    async def history(self, matchers: str) -> list[dict[str, str]]:
        """Returns the labels of the matching alerts that have been active at any time."""
        return await self.query(f"last_over_time(ALERTS{{{matchers}}}[1h])")

    async def count_failed_evaluations(self) -> float:
        """Returns how often a rule has failed to run, for example because of ambiguous labels."""
        metrics = (await request(self.port, "GET", "/metrics")).body.decode()
        counts = re.findall(r"(?m)^prometheus_rule_evaluation_failures_total\S* (\S+)$", metrics)
        assert counts
        return sum(map(float, counts))


def _load_groups(durations: str) -> list[dict[str, Any]]:
    groups = yaml.safe_load(_RULES.read_text())["groups"]
    for group in groups:
        group["name"] += f"-{durations}"
        for rule in group["rules"]:
            # Each copy of the alerts reads its own copy of the recorded series.
            rule["expr"] = rule["expr"].replace("task:", f"{durations}_task:")
            if "record" in rule:
                rule["record"] = f"{durations}_{rule['record']}"
            else:
                rule["labels"] = {**rule["labels"], "durations": durations}
    return groups


def _shorten_group(group: dict[str, Any]) -> dict[str, Any]:
    for rule in group["rules"]:
        rule["expr"] = _RANGE_OR_OFFSET.sub(
            lambda match: f"{max(_shortened_seconds(match[0]), _RANGE_SECONDS_MIN)}s", rule["expr"]
        )
        if "for" in rule:
            rule["for"] = f"{min(_shortened_seconds(rule['for']), _FOR_SECONDS_MAX)}s"
    return group


def _shortened_seconds(duration: str) -> int:
    return int(duration[:-1]) * _UNIT_SECONDS[duration[-1]] // _SPEEDUP
