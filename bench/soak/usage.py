"""Samples what a cluster uses: processes, disks, logs and the object store."""

import asyncio
import json
import math
import os
import re
from collections import defaultdict
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import botocore.session
from botocore.config import Config
from botocore.exceptions import ClientError, HTTPClientError
from botocore.exceptions import ConnectionError as StoreUnreachable
from tests.support.calls import NoResponse, request
from tests.system.namespaces.machine import Container, NamespaceError

from bench.footprint import MB, disk_mb, read_footprint
from bench.soak.balancer import count_client_connections
from bench.soak.growth import Sample
from bench.soak.heap import read_heap
from bench.soak.nodes import METRICS, PARTITIONS, S3, SoakCluster
from perdure.node.snapshots.formats.snapshot_format import manifest_key

_TIMEOUT_SECONDS = 3.0
# The columns that add up all series of a metric, with their units.
_METRICS = {
    "WAL MB": ("perdure_wal_disk_bytes", MB),
    "tables MB": ("perdure_tables_disk_bytes", MB),
    "live data MB": ("perdure_tables_live_bytes", MB),
    "log segments": ("perdure_cluster_partition_segments", 1),
    "tasks": ("perdure_event_loop_tasks", 1),
}


class Sampler:
    """Takes samples, which leave out whatever a fault has made unreachable."""

    def __init__(self, cluster: SoakCluster) -> None:
        self._nodes = cluster.nodes
        self._timeline = cluster.timeline
        self._heaps = cluster.heaps
        self._switch_pid = cluster.machine.network.pid
        self._store_container = cluster.store
        # The last reading of every process that has ever run, so that restarts lose no CPU time.
        self._cpu_s = defaultdict[str, dict[int, float]](dict)
        settings = cluster.nodes[0].service.environment
        self._bucket = settings["PERDURE_SNAPSHOTS__DESTINATION"].split("/")[2]
        self._store = botocore.session.get_session().create_client(
            "s3",
            region_name=settings["PERDURE_SNAPSHOTS__REGION"],
            endpoint_url=f"http://127.0.0.1:{cluster.store.ports[S3]}",
            aws_access_key_id=settings["AWS_ACCESS_KEY_ID"],
            aws_secret_access_key=settings["AWS_SECRET_ACCESS_KEY"],
            config=Config(proxies={}, read_timeout=_TIMEOUT_SECONDS, retries={"max_attempts": 0}),
        )

    async def sample(self) -> Sample:
        sample = self._sample_cpu()
        with self._timeline.recording("sampling", "reading the usage"):
            await asyncio.gather(
                self._add_nodes(sample), asyncio.to_thread(self._add_store, sample)
            )
        return dict(sorted(sample.items()))

    def _sample_cpu(self) -> Sample:
        groups = {
            "harness": [os.getpid()],
            "switch": [self._switch_pid],
            "store": _list_processes(self._store_container),
        }
        for node in self._nodes:
            roles = group_processes(node)
            groups[f"{node.name} server"] = roles.get("server", []) + roles.get("metadata", [])
            groups[f"{node.name} worker"] = roles.get("workers", [])
        totals = {}
        for group, pids in groups.items():
            readings = self._cpu_s[group]
            for pid in pids:
                readings[pid] = max(readings.get(pid, 0), read_footprint([pid]).cpu_s)
            totals[group] = sum(readings.values())
        for role in ("server", "worker"):
            totals[role] = sum(totals[f"{node.name} {role}"] for node in self._nodes)
        totals["machine"] = _read_machine_cpu_s()
        return {f"{group} CPU s": seconds for group, seconds in totals.items()}

    async def _add_nodes(self, sample: Sample) -> None:
        pages = await asyncio.gather(*map(_read_metrics, self._nodes))
        for node, page in zip(self._nodes, pages, strict=True):
            # The clients share this event loop, so blocking it would add to their latency.
            connections = await asyncio.to_thread(count_client_connections, node)
            columns: Sample = {"client connections": connections}
            if led := _values(page, "restate_num_active_partition_leaders"):
                columns["leaders"] = sum(led)
            if node is self._nodes[0]:
                columns |= _sample_node(node, page, connections)
                columns |= read_heap(self._heaps, node.name)
            sample |= {f"{node.name} {name}": value for name, value in columns.items()}
        held = _values("".join(pages), "perdure_cluster_partition_held_records")
        if len(held) == PARTITIONS:  # Otherwise, a leader is changing.
            sample["log records"] = sum(held)

    def _add_store(self, sample: Sample) -> None:
        with suppress(StoreUnreachable, HTTPClientError, ClientError):
            pages = self._store.get_paginator("list_objects_v2").paginate(Bucket=self._bucket)
            sizes = {
                item["Key"]: item["Size"] for page in pages for item in page.get("Contents", ())
            }
            sample |= {"store objects": len(sizes), "store MB": sum(sizes.values()) / MB}
            if sets := [key for key in sizes if re.search(r"/sets/[\w-]+\.json$", key)]:
                sample["table rows MB"] = self._count_row_bytes(max(sets)) / MB

    @cache  # noqa: B019 - the sampler lives as long as the process
    def _count_row_bytes(self, set_key: str) -> int:
        """Returns the uncompressed size of all rows in a snapshot set, at no cost to the nodes."""
        prefix, total = set_key.rpartition("sets/")[0], 0
        for member in self._read_document(set_key)["members"]:
            snapshot = member["snapshot"]
            key = prefix + manifest_key(member["partition"], snapshot["lsn"], snapshot["id"])
            total += sum(pack["used_size"] for pack in self._read_document(key)["packs"])
        return total

    def _read_document(self, key: str) -> Any:
        return json.load(self._store.get_object(Bucket=self._bucket, Key=key)["Body"])


async def read_backup_lag(node: Container) -> float:
    """Returns the age in seconds of the oldest change that a restore would lose."""
    lags = _values(await _read_metrics(node), "perdure_snapshots_backup_lag_seconds")
    return max(lags, default=math.inf)


def group_processes(node: Container) -> dict[str, list[int]]:
    """Returns the ids of a node's processes by role, or nothing if the node is down."""
    if not (pids := _list_processes(node)):
        return {}
    server, *children = pids
    groups = {"server": [server], "metadata": [], "workers": []}
    for pid in children:
        with suppress(FileNotFoundError, ProcessLookupError):  # It has exited.
            command = Path(f"/proc/{pid}/cmdline").read_text()
            groups["metadata" if "metadata" in command else "workers"].append(pid)
    return groups


def _list_processes(container: Container) -> list[int]:
    try:
        return container.processes()
    except (AssertionError, NamespaceError):  # Another thread may be stopping it.
        return []


def _read_machine_cpu_s() -> float:
    """Returns the time that all cores weren't idle, including what a hypervisor took from them."""
    user, nice, system, _, _, irq, softirq, steal = Path("/proc/stat").read_text().split()[1:9]
    return sum(map(int, (user, nice, system, irq, softirq, steal))) / os.sysconf("SC_CLK_TCK")


async def _read_metrics(node: Container) -> str:
    """Returns a node's metrics, or an empty string if it doesn't respond."""
    with suppress(NoResponse, TimeoutError):
        async with asyncio.timeout(_TIMEOUT_SECONDS):
            return (await request(node.ports[METRICS], "GET", "/metrics")).body.decode()
    return ""


def _values(metrics: str, name: str) -> list[float]:
    return [float(value) for value in re.findall(rf"\n{name}\b.* (\S+)", metrics)]


def _sample_node(node: Container, metrics: str, connections: int) -> Sample:
    sample = {
        "disk MB": disk_mb(node.disk.path),
        "files": sum(len(files) for _, _, files in os.walk(node.disk.path)),
    }
    for role, pids in group_processes(node).items():
        if pids:
            used = read_footprint(pids)
            sample[f"{role} MB"] = used.memory_mb
            sample[f"{role} fds"] = used.descriptors
            sample[f"{role} threads"] = used.threads
    # An outage fills the clients' pools, which would dwarf a leak in the server. A node that
    # doesn't respond hasn't accepted all of those connections, so it can't be measured.
    if (descriptors := sample.pop("server fds", None)) and metrics:
        sample["server fds"] = descriptors - connections
    for column, (metric, unit) in _METRICS.items():
        if values := _values(metrics, metric):
            sample[column] = sum(values) / unit
    return sample
