"""Generates docs/metrics.md from the metric definitions.

Run ``make generate`` to update the page. A test checks that it is up to date.
"""

from perdure.admin.metrics.collector import METRICS
from perdure.admin.metrics.metric_types import Kind, Metric
from perdure.core.summary import QUANTILES, RECENT_COUNT

_QUANTILES = ", ".join(f"{quantile:g}" for quantile in QUANTILES)
_HEAD = f"""# Metrics

<!-- This page is generated. To update it, run `make generate`. -->

Each node serves metrics in the Prometheus text format at `GET /metrics`, on the node's own port
(`bind-address`, 127.0.0.1:5122 by default). `GET /health` on the same port returns the node's
status as JSON. Nodes never push metrics, so add them to your scrape configuration:

```yaml
scrape_configs:
  - job_name: perdure
    static_configs: [{{ targets: ["127.0.0.1:5122"] }}]
```

- Every metric has the labels `cluster_name` and `node_name`. The tables list any additional labels.
- Counters reset to 0 when the process starts.
- Summaries have `_sum`, `_count` and the quantiles {_QUANTILES}. The quantiles are exact, and
  cover the latest {RECENT_COUNT} observations regardless of their age. For a five-minute average,
  use `rate(…_sum[5m]) / rate(…_count[5m])`.
- If a label's value is unknown, it is empty, which Prometheus treats as a missing label.

## Key metrics

Start with the metrics below.
The [bundled alert rules](monitoring.md#prometheus-alerts) cover these and more.

- `perdure_partitions_halted` and `perdure_wal_is_full` must be 0.
- `perdure_partition_backlog_records` and `perdure_log_waiting_proposals` grow when the node can't
  keep up with its load.
- `perdure_invoker_held_back` and `perdure_invoker_queued` grow when services receive more calls
  than they can process.
- `perdure_invocations_total{{outcome=~"failed|timed_out"}}` shows which handlers are failing. The
  hourly statistics count the same invocations, but their failures also include `rejected`.
  `perdure_django_tasks_total` breaks them down by Django task.
- `perdure_invocations_paused` counts the invocations that won't continue until they are resumed.
- If you use snapshots, `perdure_snapshots_is_sound` must be 1. `perdure_snapshots_set_lag_seconds`
  should barely exceed `perdure_snapshots_interval_seconds`. With continuous backup, watch
  `perdure_snapshots_backup_lag_seconds` instead, which should stay within a few seconds.
"""
_SECTIONS = (
    (
        "restate_",
        "## Restate-compatible metrics",
        "These metrics let you use existing dashboards for Restate's server. Metrics for "
        "components that perdure doesn't have (RocksDB) or implements differently (gossip, "
        "metadata) are not provided.",
    ),
    (
        "perdure_",
        "## perdure metrics",
        "These metrics cover a node's queues, log positions and status.",
    ),
    (
        "process_",
        "## Process metrics",
        "These metrics use the standard names of Prometheus client libraries.",
    ),
)


def text() -> str:
    """Returns the page as Markdown."""
    parts = [_HEAD]
    for prefix, title, meaning in _SECTIONS:
        parts.append(f"\n{title}\n\n{meaning}\n\n| Metric | Type | Labels | Description |\n")
        parts.append("| --- | --- | --- | --- |\n")
        parts += [_line(metric) for metric in METRICS if metric.name.startswith(prefix)]
    return "".join(parts)


def _line(metric: Metric) -> str:
    labels = ", ".join(f"`{label}`" for label in metric.labels)
    kind = "summary" if metric.kind is Kind.COUNT else metric.kind.value
    return f"| `{metric.name}` | {kind} | {labels} | {metric.meaning} |\n"


if __name__ == "__main__":
    print(text(), end="")
