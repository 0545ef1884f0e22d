"""Generates docs/metrics.md from the definitions of the metrics.

``python -m perdure.admin.metrics.reference_page > docs/metrics.md``. A test compares both.
"""

from perdure.admin.metrics.collector import METRICS
from perdure.admin.metrics.metric_types import Kind, Metric
from perdure.core.summary import QUANTILES, RECENT_COUNT

_QUANTILES = ", ".join(f"{quantile:g}" for quantile in QUANTILES)
_HEAD = f"""# Metrics

<!-- Generated: python -m perdure.admin.metrics.reference_page > docs/metrics.md -->

Each node serves its metrics in the Prometheus text format: `GET /metrics` on its own port
(`bind-address`, by default 127.0.0.1:5122). `GET /health` there returns the node's state as JSON.

```yaml
scrape_configs:
  - job_name: perdure
    static_configs: [{{ targets: ["127.0.0.1:5122"] }}]
```

- All metrics have the labels `cluster_name` and `node_name`. The tables list further labels.
- Counters start at 0 when the process starts.
- Summaries have `_sum`, `_count` and the quantiles {_QUANTILES}. The quantiles are exact, and
  cover the latest {RECENT_COUNT} observations, however old they are. For the average of the last
  five minutes use `rate(…_sum[5m]) / rate(…_count[5m])`.
- An unknown label is empty, which Prometheus treats like a missing one.
- A node never sends metrics by itself.

## What to watch

[Ready-made alerts](monitoring.md#prometheus-alerts) cover these metrics and more.

- `perdure_partitions_halted` and `perdure_wal_is_full` must be 0.
- `perdure_partition_backlog_records` and `perdure_log_waiting_proposals` grow while the node is too
  slow for its load.
- `perdure_invoker_held_back` and `perdure_invoker_queued` grow while services get more calls than
  they can process.
- `restate_invoker_invocation_tasks_total{{status="failed"}}` shows services that fail.
- `perdure_snapshots_is_sound` must be 1, if you use snapshots. The age of the newest set,
  `time() - max(perdure_snapshots_newest_timestamp_seconds)`, should stay near `snapshots.interval`,
  unless the cluster is idle.
"""
_SECTIONS = (
    (
        "restate_",
        "## Metrics for existing dashboards",
        "Dashboards for Restate servers work with these metrics. Metrics of parts that perdure "
        "doesn't have (RocksDB), or has in another form (gossip, metadata), are missing.",
    ),
    ("perdure_", "## perdure's own metrics", "All queues, positions and states of a node."),
    ("process_", "## The process", "These have the names that all Prometheus clients use."),
)


def text() -> str:
    """Returns the text of the page."""
    parts = [_HEAD]
    for prefix, title, meaning in _SECTIONS:
        parts.append(f"\n{title}\n\n{meaning}\n\n| metric | type | labels | meaning |\n")
        parts.append("| --- | --- | --- | --- |\n")
        parts += [_line(metric) for metric in METRICS if metric.name.startswith(prefix)]
    return "".join(parts)


def _line(metric: Metric) -> str:
    labels = ", ".join(f"`{label}`" for label in metric.labels)
    kind = "summary" if metric.kind is Kind.COUNT else metric.kind.value
    return f"| `{metric.name}` | {kind} | {labels} | {metric.meaning} |\n"


if __name__ == "__main__":
    print(text(), end="")
