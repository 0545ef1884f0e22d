"""Samples what a cluster uses: processes, disks, logs and the object store."""

import asyncio
import re
from contextlib import suppress
from pathlib import Path

import botocore.session
from botocore.config import Config
from botocore.exceptions import ConnectionError as StoreUnreachable
from botocore.exceptions import HTTPClientError
from tests.system.namespaces.machine import Container, NamespaceError
from tests.system.process.calls import NoResponse, request

from bench.footprint import MB, disk_mb, read_footprint
from bench.soak.growth import Sample, footprint_columns
from bench.soak.nodes import METRICS, S3, SoakCluster

_TIMEOUT_SECONDS = 3.0
# The columns that add up all series of a metric, with their units.
_METRICS = {
    "WAL MB": ("perdure_wal_disk_bytes", MB),
    "tables MB": ("perdure_tables_disk_bytes", MB),
    "live data MB": ("perdure_tables_live_bytes", MB),
    "log segments": ("perdure_cluster_partition_segments", 1),
    "log records": ("perdure_cluster_partition_held_records", 1),
}


class Sampler:
    """Takes samples, which leave out whatever a fault has made unreachable."""

    def __init__(self, cluster: SoakCluster) -> None:
        self._nodes = cluster.nodes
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
        sample, led_records = Sample(), list[float]()
        for node in self._nodes:
            with suppress(NoResponse, TimeoutError, NamespaceError):
                columns = await _sample_node(node)
                led_records.append(columns.pop("log records"))
                sample |= {f"{node.name} {name}": value for name, value in columns.items()}
        if len(led_records) == len(self._nodes):
            sample["log records"] = sum(led_records)
        with suppress(StoreUnreachable, HTTPClientError):
            sample |= await asyncio.to_thread(self._sample_store)
        return sample

    def _sample_store(self) -> Sample:
        pages = self._store.get_paginator("list_objects_v2").paginate(Bucket=self._bucket)
        sizes = [item["Size"] for page in pages for item in page.get("Contents", ())]
        return {"store objects": len(sizes), "store MB": sum(sizes) / MB}


def group_processes(node: Container) -> dict[str, list[int]]:
    """Returns the ids of a node's processes by role, or nothing if the node is down."""
    if node.process is None:
        return {}
    server, *children = node.processes()
    groups = {"server": [server], "metadata": [], "workers": []}
    for pid in children:
        with suppress(FileNotFoundError, ProcessLookupError):  # It has exited.
            command = Path(f"/proc/{pid}/cmdline").read_text()
            groups["metadata" if "metadata" in command else "workers"].append(pid)
    return groups


async def _sample_node(node: Container) -> Sample:
    async with asyncio.timeout(_TIMEOUT_SECONDS):
        response = await request(node.ports[METRICS], "GET", "/metrics")
    if response.status != 200:
        raise NoResponse(f"{node.name} is starting or stopping")
    sample = Sample()
    for role, pids in group_processes(node).items():
        sample |= footprint_columns(role, read_footprint(pids))
    for column, (metric, unit) in _METRICS.items():
        values = re.findall(rf"\n{metric}\b.* (\S+)", response.body.decode())
        sample[column] = sum(map(float, values)) / unit
    output_mb = node.log_path.stat().st_size / MB
    return sample | {"disk MB": disk_mb(node.disk.path), "output MB": output_mb}
