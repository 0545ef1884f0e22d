"""The data directory layout and per-process configuration for ``--engine-processes``.

The engine processes form an unreplicated cluster on the loopback interface, and the first one
stores the metadata. The base directory contains ``LOCK``, ``workers.json`` (the process count),
``workers.secret`` (the cluster secret) and a ``worker-<n>`` directory for each process.
"""

import os
import re
from pathlib import Path

import msgspec
from msgspec.structs import replace

from perdure.core.entropy import Entropy
from perdure.core.errors import DataDirectoryDamaged, InvalidConfiguration
from perdure.core.limits import PORTS_PER_ENGINE_PROCESS
from perdure.node.config.model import Config
from perdure.node.config.values import PORT_MAX, Address
from perdure.storage.data_directory import no_access
from perdure.storage.disk import OsDisk, make_durable_folder, sync_descriptor, sync_path

MARKER = "workers.json"
SECRET = "workers.secret"
_FORMAT = 1
_SECRET_BITS = 256
_LOOPBACK = "127.0.0.1"
# Directories that aren't a single node's data. lost+found appears if the base is a mount point.
_NO_NODE = re.compile(r"worker-\d+|lost\+found")


class _Marker(msgspec.Struct, frozen=True):
    format: int
    workers: int


def engine_name(number: int) -> str:
    """Returns the node name of an engine process. Numbering starts at 1."""
    return f"worker-{number}"


def engine_process_count(base_dir: Path) -> int | None:
    """Returns the number of engine processes that the data directory was created for.

    Returns None if the directory is new or belongs to a single node.

    Raises:
        DataDirectoryDamaged: ``workers.json`` can't be decoded.
        DataDirectoryUnwritable: The current user can't access the directory.
    """
    path = base_dir / MARKER
    try:
        return msgspec.json.decode(path.read_bytes(), type=_Marker).workers
    except (FileNotFoundError, NotADirectoryError):
        return None
    except PermissionError as error:
        raise no_access(base_dir, error) from error
    except msgspec.DecodeError as error:
        raise DataDirectoryDamaged(
            f"{path} can't be read ({error}): restore it from a backup"
        ) from error


def check_not_for_engine_processes(base_dir: Path) -> None:
    """Checks that a single-process node can use the data directory.

    Raises:
        InvalidConfiguration: The directory was created for multiple engine processes.
    """
    count = engine_process_count(base_dir)
    if count is not None:
        raise InvalidConfiguration(
            f"{base_dir} was created for {count} engine processes: start it with `perdure up "
            f"--engine-processes {count}`, or choose another --base-dir"
        )


def process_configs(config: Config, count: int) -> list[Config]:
    """Returns one configuration for each of the ``count`` engine processes to start.

    This covers every case: a single process, a standalone machine with several processes, and a
    machine that belongs to a cluster.

    Raises:
        InvalidConfiguration: ``count`` is incompatible with the data directory or the settings.
    """
    if count > 1 and not config.is_clustered:
        return engine_configs(config, count)
    if not config.is_clustered:
        check_not_for_engine_processes(config.base_dir)
        return [config]
    if engine_process_count(config.base_dir) is not None:
        raise InvalidConfiguration(
            f"{config.base_dir} was created for engine processes that form a cluster of their "
            "own, and can't join another one: remove `cluster.members` and `etcd` from the "
            "settings, or choose another --base-dir and restore a snapshot into the cluster"
        )
    from perdure.server.machine_config import machine_configs

    return machine_configs(config, count)


def prepare_engine_processes(config: Config, count: int, entropy: Entropy) -> list[Config]:
    """Initializes the data directory and returns each engine process's configuration.

    The caller must hold the directory's lock.

    Raises:
        InvalidConfiguration: The directory was created for a different number of processes, or a
            setting is incompatible with multiple engine processes.
    """
    configs = engine_configs(config, count)
    base = config.base_dir
    if engine_process_count(base) is None:
        # Write the secret first: once the marker exists, this block never runs again.
        _make_secret(base, entropy)
        OsDisk(base).replace(MARKER, msgspec.json.encode(_Marker(_FORMAT, count)))
    for worker_config in configs:
        make_durable_folder(base / worker_config.node_name)
    return configs


def engine_configs(config: Config, count: int) -> list[Config]:
    """Derives a configuration for each engine process on a standalone machine.

    Unlike ``prepare_engine_processes``, this writes nothing to disk.

    Raises:
        InvalidConfiguration: ``count`` is incompatible with the data directory or the settings.
    """
    _check(config, count)
    known = engine_process_count(config.base_dir)
    if known is None:
        _check_new(config.base_dir, count)
    elif known != count:
        raise InvalidConfiguration(
            f"{config.base_dir} was created for {known} engine processes: start it with "
            f"--engine-processes {known}, or choose another --base-dir. The data is divided among "
            "the processes, so their number can't be changed"
        )
    return [_engine_config(config, number) for number in range(1, count + 1)]


def _check(config: Config, count: int) -> None:
    if config.initial_partition_count < count:
        raise InvalidConfiguration(
            f"worker.partition-count is {config.initial_partition_count}, but {count} engine "
            "processes need at least one partition each: use fewer processes or more partitions"
        )
    ahead = (count - 1) * PORTS_PER_ENGINE_PROCESS
    own, between = config.bind_address, config.cluster.bind_address
    highest = max(own.port, between.port) + ahead
    if between.port in (0, own.port) or highest > PORT_MAX:
        raise InvalidConfiguration(
            f"there are not enough ports for {count} engine processes: the first uses "
            f"bind-address {own} and cluster.bind-address {between}, and each additional process "
            f"adds {PORTS_PER_ENGINE_PROCESS} to both port numbers. Choose two different ports no "
            f"higher than {PORT_MAX - ahead}; the second can't be 0"
        )


def _check_new(base: Path, count: int) -> None:
    """Raises ``InvalidConfiguration`` if ``base`` already holds data from a single-process server.

    ``worker-<n>`` directories are allowed, since an interrupted first start may have left them.
    """
    others = [
        entry.name
        for entry in (base.iterdir() if base.exists() else ())
        if entry.is_dir() and not _NO_NODE.fullmatch(entry.name)
    ]
    if others:
        raise InvalidConfiguration(
            f"{base} contains the data of {', '.join(sorted(others))}, which ran as a single "
            f"process. The data can't be divided among {count} engine processes: omit "
            "--engine-processes, or choose another --base-dir"
        )


def _make_secret(base: Path, entropy: Entropy) -> None:
    """Creates the cluster secret, readable only by its owner, unless it already exists."""
    path = base / SECRET
    if path.exists() and path.stat().st_size >= _SECRET_BITS // 4:
        return
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        os.write(descriptor, f"{entropy.bits(_SECRET_BITS):0{_SECRET_BITS // 4}x}\n".encode())
        sync_descriptor(descriptor)
    finally:
        os.close(descriptor)
    sync_path(base)


def _engine_config(config: Config, number: int) -> Config:
    first = config.cluster.bind_address.port
    ahead = (number - 1) * PORTS_PER_ENGINE_PROCESS
    own = config.bind_address
    return replace(
        config,
        node_name=engine_name(number),
        worker=replace(config.worker, partition_count=config.initial_partition_count),
        bind_address=Address(own.host, own.port + ahead if own.port else 0),
        cluster=replace(
            config.cluster,
            members=((engine_name(1), str(Address(_LOOPBACK, first))),),
            bind_address=Address(_LOOPBACK, first + ahead),
            advertised_address=None,
            host=None,  # nothing is replicated, and each process leads its own partitions
            secret_file=(config.base_dir / SECRET).absolute(),
            other_secret_file=None,
            encryption=False,  # nothing leaves the machine
            replication=1,
            partition_replicas=1,
        ),
    )
