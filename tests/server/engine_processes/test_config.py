"""Data directories that are divided among workers, and the configuration of each worker."""

import socket
from pathlib import Path

import pytest
from msgspec.structs import replace

from perdure.core.entropy import SystemEntropy
from perdure.core.errors import AddressInUse, DataDirectoryDamaged, InvalidConfiguration
from perdure.node.config.cluster_settings import ClusterConfig
from perdure.node.config.model import Config, WorkerConfig
from perdure.node.config.values import Address
from perdure.server.engine_processes.config import (
    MARKER,
    SECRET,
    check_not_for_engine_processes,
    engine_process_count,
    prepare_engine_processes,
    process_configs,
)
from perdure.server.engine_processes.supervisor import SharedPorts


def _listening(address: Address) -> socket.socket:
    """Listens at a shared address like a worker."""
    listener = socket.socket()
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    listener.bind((address.host, address.port))
    listener.listen()
    return listener


def configured(tmp_path: Path) -> Config:
    return Config(base_dir=tmp_path)


def test_workers_have_own_names_ports_and_directories(tmp_path: Path) -> None:
    one, two, three = prepare_engine_processes(configured(tmp_path), 3, SystemEntropy())
    assert [each.node_name for each in (one, two, three)] == ["worker-1", "worker-2", "worker-3"]
    ports = [each.bind_address.port for each in (one, two, three)]
    assert ports == [5122, 5132, 5142]
    assert [each.cluster.bind_address.port for each in (one, two, three)] == [5123, 5133, 5143]
    for each in (one, two, three):
        assert each.cluster.members == (("worker-1", "127.0.0.1:5123"),)
        assert (each.cluster.replication, each.cluster.partition_replicas) == (1, 1)
        assert each.initial_partition_count == 8  # as on any single machine
        assert each.cluster.secret_file == (tmp_path / SECRET).absolute()
        assert (tmp_path / each.node_name).is_dir()
    assert engine_process_count(tmp_path) == 3


def test_worker_ports_must_fit(tmp_path: Path) -> None:
    config = configured(tmp_path)
    free = replace(config, bind_address=Address("127.0.0.1", 0))
    assert [
        each.bind_address.port for each in prepare_engine_processes(free, 3, SystemEntropy())
    ] == [
        0,
        0,
        0,
    ]
    for wrong in (
        replace(config, bind_address=Address("127.0.0.1", 65_530)),
        replace(config, cluster=ClusterConfig(bind_address=Address("127.0.0.1", 65_530))),
        replace(config, cluster=ClusterConfig(bind_address=Address("127.0.0.1", 0))),
        replace(config, bind_address=config.cluster.bind_address),
    ):
        with pytest.raises(InvalidConfiguration, match="not enough ports for 3 engine processes"):
            prepare_engine_processes(wrong, 3, SystemEntropy())


def test_secret_is_created_once_and_private(tmp_path: Path) -> None:
    prepare_engine_processes(configured(tmp_path), 2, SystemEntropy())
    secret = (tmp_path / SECRET).read_text()
    assert len(bytes.fromhex(secret)) == 32
    assert (tmp_path / SECRET).stat().st_mode & 0o777 == 0o600
    prepare_engine_processes(configured(tmp_path), 2, SystemEntropy())
    assert (tmp_path / SECRET).read_text() == secret


def test_interrupted_first_start_is_completed(tmp_path: Path) -> None:
    (tmp_path / SECRET).touch(0o600)
    (tmp_path / "worker-1").mkdir()
    (tmp_path / "lost+found").mkdir()  # top directory of a file system
    prepare_engine_processes(configured(tmp_path), 2, SystemEntropy())
    assert len((tmp_path / SECRET).read_text().strip()) == 64


def test_number_of_workers_cannot_change(tmp_path: Path) -> None:
    prepare_engine_processes(configured(tmp_path), 2, SystemEntropy())
    with pytest.raises(InvalidConfiguration, match="start it with --engine-processes 2"):
        prepare_engine_processes(configured(tmp_path), 3, SystemEntropy())
    with pytest.raises(InvalidConfiguration, match="perdure up --engine-processes 2"):
        check_not_for_engine_processes(tmp_path)


def test_data_of_single_node_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "node-1").mkdir()
    check_not_for_engine_processes(tmp_path)
    with pytest.raises(InvalidConfiguration, match="the data of node-1"):
        prepare_engine_processes(configured(tmp_path), 2, SystemEntropy())
    assert engine_process_count(tmp_path) is None


def test_unsuitable_settings_are_rejected(tmp_path: Path) -> None:
    config = configured(tmp_path)
    with pytest.raises(InvalidConfiguration, match="at least one partition each"):
        prepare_engine_processes(
            replace(config, worker=WorkerConfig(partition_count=2)), 3, SystemEntropy()
        )


def test_divided_directory_cannot_join_a_cluster(tmp_path: Path) -> None:
    config = configured(tmp_path)
    prepare_engine_processes(config, 2, SystemEntropy())
    clustered = replace(config, cluster=ClusterConfig(members=(("n1", "127.0.0.1:1"),)))
    with pytest.raises(InvalidConfiguration, match="can't join another one"):
        process_configs(clustered, 2)


def test_unreadable_marker_is_reported_as_damaged(tmp_path: Path) -> None:
    (tmp_path / MARKER).write_text("{")
    with pytest.raises(DataDirectoryDamaged):
        check_not_for_engine_processes(tmp_path)


def test_reserved_ports_are_closed_to_other_programs() -> None:
    one, two = SharedPorts(), SharedPorts()
    try:
        held = one.reserve(Address("127.0.0.1", 0), "ingress.bind-address")
        assert held.port > 0
        with _listening(held), pytest.raises(AddressInUse, match=r"ingress\.bind-address"):
            two.reserve(held, "ingress.bind-address")
    finally:
        one.close()
        two.close()
