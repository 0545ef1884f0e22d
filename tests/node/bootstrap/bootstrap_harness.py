"""Configures the bootstrap of a cluster node in a temporary directory."""

from pathlib import Path

from msgspec.structs import replace

from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.core.task_supervisor import Supervisor
from perdure.node.bootstrap.cluster_bootstrap import ClusterBootstrap
from perdure.node.config.model import Config
from perdure.node.config.values import parse_address
from perdure.storage.disk import OsDisk

MEMBERS = (("n1", "127.0.0.1:1"), ("n2", "127.0.0.1:2"), ("n3", "127.0.0.1:3"))


def make_config(base: Path, name: str, bind: str = "127.0.0.1:0") -> Config:
    config = Config()
    cluster = replace(config.cluster, members=MEMBERS, bind_address=parse_address(bind))
    return replace(config, base_dir=base, node_name=name, cluster=cluster)


def make_bootstrap(config: Config) -> ClusterBootstrap:
    folder = config.base_dir / config.node_name
    folder.mkdir(exist_ok=True)
    return ClusterBootstrap(
        config, OsDisk(folder), folder, SystemClock(), SystemEntropy(), Supervisor()
    )
