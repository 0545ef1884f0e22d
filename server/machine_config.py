"""Derives the configuration for each engine process on a clustered machine.

The first process is the node that the settings describe, so it keeps its name, its data and its
place in ``cluster.members``. The others join like any new node. They are named ``<node>-p2``,
``<node>-p3`` and so on, and each adds ten to the previous process's port numbers.
"""

from pathlib import Path

from msgspec.structs import replace

from perdure.core.errors import InvalidConfiguration
from perdure.core.limits import ENGINE_PROCESSES_MAX, PORTS_PER_ENGINE_PROCESS
from perdure.node.bootstrap.advertised_address import advertised_cluster_address, check_ports
from perdure.node.config.model import Config
from perdure.node.config.value_types import NAME
from perdure.node.config.values import PORT_MAX, Address, parse_address
from perdure.storage.data_directory import MARKER

DRAINED = "DRAINED"
"""A marker file in an engine process's folder, present while the node is drained."""


def machine_configs(config: Config, count: int) -> list[Config]:
    """Derives a configuration for each engine process on a machine that belongs to a cluster.

    Nothing is written to disk.

    Raises:
        InvalidConfiguration: A derived name or port is invalid, or ``count`` was lowered before
            the surplus processes were drained.
    """
    _check_omitted(config, count)
    if count == 1:
        return [config]
    check_ports(config)
    first = replace(
        config, cluster=replace(config.cluster, host=config.cluster.host or config.node_name)
    )
    advertised = parse_address(advertised_cluster_address(config))
    configs = [first, *(_derive(first, advertised, number) for number in range(2, count + 1))]
    _check_overlap(configs)
    return configs


def needed_processes(config: Config) -> int:
    """Returns the minimum number of engine processes that this machine must be started with.

    A process that has joined the cluster can't be omitted until it has been drained.
    """
    return max(_find_needed(config), default=1)


def _process_name(config: Config, number: int) -> str:
    return f"{config.node_name}-p{number}"


def _derive(first: Config, advertised: Address, number: int) -> Config:
    name, offset = _process_name(first, number), (number - 1) * PORTS_PER_ENGINE_PROCESS
    try:
        NAME.parse(name)
    except ValueError:
        raise InvalidConfiguration(
            f"node-name is too long for several engine processes: {name!r} must be {NAME.syntax}"
        ) from None
    if name in dict(first.cluster.members):
        raise InvalidConfiguration(
            f"cluster.members lists {name}, which is the name of engine process {number} of "
            f"{first.node_name}: list each machine once, by its node-name"
        )
    return replace(
        first,
        node_name=name,
        bind_address=_shift(first.bind_address, offset, "bind-address"),
        cluster=replace(
            first.cluster,
            bind_address=_shift(first.cluster.bind_address, offset, "cluster.bind-address"),
            advertised_address=str(_shift(advertised, offset, "cluster.advertised-address")),
        ),
    )


def _shift(address: Address, offset: int, key: str) -> Address:
    if address.port + offset > PORT_MAX:
        raise InvalidConfiguration(
            f"{key} {address} is too high: each additional engine process adds "
            f"{PORTS_PER_ENGINE_PROCESS} to the port number. Choose a lower port"
        )
    return Address(address.host, address.port + offset if address.port else 0)


def _check_overlap(configs: list[Config]) -> None:
    first = configs[0]
    bind = first.cluster.bind_address
    used = [
        ("ingress.bind-address", first.ingress.bind_address),
        ("admin.bind-address", first.admin.bind_address),
        ("bind-address", first.bind_address),
        ("cluster.bind-address", bind),
        ("the metadata member", Address(bind.host, bind.port + 1)),
    ]
    for config in configs[1:]:
        for address in (config.bind_address, config.cluster.bind_address):
            for user, other in used:
                if address.port and address.port == other.port and address.overlaps(other):
                    raise InvalidConfiguration(
                        f"engine process {config.node_name} needs {address}, which is used by "
                        f"{user}: each additional process adds {PORTS_PER_ENGINE_PROCESS} to the "
                        "ports in bind-address and cluster.bind-address"
                    )
            used.append((config.node_name, address))


def _check_omitted(config: Config, count: int) -> None:
    """Raises ``InvalidConfiguration`` if ``count`` omits a process that hasn't been drained."""
    needed = {number: name for number, name in _find_needed(config).items() if number > count}
    if needed:
        drains = " and ".join(f"`perdure nodes remove {name} --drain`" for name in needed.values())
        raise InvalidConfiguration(
            f"the number of engine processes can't be lowered to {count}, because the cluster "
            f"may still need the data of {', '.join(needed.values())}. Start with "
            f"--engine-processes {max(needed)}, run {drains}, and lower the number when the "
            "command asks you to. If a node has already been removed from the cluster, delete its "
            f"folder in {config.base_dir} instead"
        )


def _find_needed(config: Config) -> dict[int, str]:
    names = {number: _process_name(config, number) for number in range(2, ENGINE_PROCESSES_MAX + 1)}
    return {number: name for number, name in names.items() if _is_needed(config.base_dir / name)}


def _is_needed(folder: Path) -> bool:
    try:
        return (folder / MARKER).exists() and not (folder / DRAINED).exists()
    except PermissionError:
        return False  # Startup reports an inaccessible data directory later.
