"""Runs a node in one or more engine processes, for ``perdure server`` and ``perdure up``."""

import json
import os
import sys
import traceback
from collections.abc import Callable, Iterable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from perdure.cli import exit_codes
from perdure.cli.output import print_error
from perdure.core import structured_logging
from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import PerdureError, SnapshotForeign
from perdure.core.processes.own_release import outlive_release, pin_path
from perdure.core.processes.ready_pipe import write_ready
from perdure.core.unix_sockets import ADMIN_SOCKET
from perdure.node.config.ignored_settings import Ignored, check_ignored, find_too_late, server_mode
from perdure.node.config.logging_setup import start_logging
from perdure.node.config.model import Config
from perdure.node.config.modes import Mode, Risk
from perdure.node.config.resolution import DEFAULT, PLATFORM_PORT, ResolvedConfig
from perdure.server.engine_processes.config import (
    engine_process_count,
    prepare_engine_processes,
    process_configs,
)
from perdure.server.first_start import has_data
from perdure.server.local_workers import HandlerOptions
from perdure.server.lock_wait import wait_until_unlocked
from perdure.server.process import run
from perdure.server.ready_info import ReadyInfo
from perdure.storage.data_directory import lock_folder
from perdure.storage.lmdb_build import check_lmdb_build

if TYPE_CHECKING:  # at runtime, this is imported only with several engine processes
    from perdure.server.joint_stop import JointStop
    from perdure.server.machine_status import MachineStatus

log = structured_logging.logger("config")

# How long a starting node waits for the lock on its data directory by default. With default
# settings, the previous process shuts down gracefully within this time.
LOCK_TIMEOUT_MS = 90_000

_TRACING_VARIABLES = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT")


def serve(
    loaded: ResolvedConfig,
    on_ready: Callable[[list[ReadyInfo]], None],
    handlers: HandlerOptions | None = None,
) -> int:
    """Runs the engine processes until a signal or failure stops them, and returns the exit code.

    Raises:
        PerdureError: The node can't start.
    """
    _log_configuration(loaded)
    # Check this up front, or the supervisor would keep restarting processes that can't start.
    check_lmdb_build()
    config, mode = loaded.config, server_mode(loaded.config)
    outlive_release(handlers.program if handlers else "")
    config = msgspec.structs.replace(config, base_dir=pin_path(config.base_dir))
    exposure = Risk.DATA if _creates_data(config, mode) else Risk.NONE
    _warn(check_ignored(loaded, mode, exposure, has_program=handlers is not None))

    def report_ready(infos: list[ReadyInfo]) -> None:
        _warn(each.notice for each in find_too_late(loaded, infos[0].fixed_settings, mode))
        write_ready(infos[0].local_admin_url)
        on_ready(infos)

    if mode is Mode.PROCESSES:
        return _serve_divided(config, report_ready, handlers)
    configs = process_configs(config, config.engine_processes)
    if not all(_wait_for_lock(config, each.base_dir / each.node_name) for each in configs):
        return 0
    if mode is Mode.SINGLE and config.cluster.restore_from is not None and has_data(config):
        where = loaded.sources.get(key := "cluster.restore-from", DEFAULT).name
        _warn([Ignored(key, where, "the data directory isn't empty").notice])
    if config.engine_processes == 1:
        return run(config, lambda info: report_ready([info]), handlers=handlers)
    return _serve_machine(config, report_ready, handlers)


def _creates_data(config: Config, mode: Mode) -> bool:
    """Returns whether the node appears to be starting from scratch, with no existing data.

    That is the case on the first start of a standalone node or of a cluster's first member, but not
    when a node joins a cluster.
    """
    if mode is Mode.PROCESSES:
        return engine_process_count(config.base_dir) is None
    first = config.cluster.members[0][0] if config.cluster.members else None
    return (mode is Mode.SINGLE or first == config.node_name) and not has_data(config)


def _warn(notices: Iterable[str]) -> None:
    for notice in notices:
        log.warning("config.key.ignored", notice=notice)


def _serve_divided(
    config: Config, on_ready: Callable[[list[ReadyInfo]], None], handlers: HandlerOptions | None
) -> int:
    """Runs several engine processes that form a self-contained cluster on this machine."""
    from perdure.server.engine_processes.supervisor import SharedPorts, share_ports

    if not _wait_for_lock(config, config.base_dir):
        return 0
    lock = lock_folder(config.base_dir)
    with closing(SharedPorts()) as shared:
        try:
            # This can fail, so do it before dividing the data directory, which is irreversible.
            config = share_ports(config, shared)
            configs = prepare_engine_processes(config, config.engine_processes, SystemEntropy())
            return _supervise(configs, on_ready, handlers, None)
        finally:
            lock.release()


def _serve_machine(
    config: Config, on_ready: Callable[[list[ReadyInfo]], None], handlers: HandlerOptions | None
) -> int:
    """Runs several engine processes, each as a node of the configured cluster."""
    from perdure.server.engine_processes.supervisor import SharedPorts, share_ports
    from perdure.server.machine_status import MachineStatus

    lock_folder(config.base_dir / config.node_name).release()  # raises if a node is still running
    with closing(SharedPorts()) as shared:
        configs = process_configs(share_ports(config, shared), config.engine_processes)
        machine = MachineStatus([each.node_name for each in configs], SystemClock())
        return _supervise(configs, on_ready, handlers, machine)


def _supervise(
    configs: list[Config],
    on_ready: Callable[[list[ReadyInfo]], None],
    handlers: HandlerOptions | None,
    machine: "MachineStatus | None",
) -> int:
    """Starts and supervises one engine process per configuration, and returns the exit code.

    The workers are divided evenly among the engine processes, with at least one for each.
    """
    from perdure.server.engine_processes.supervisor import EngineSupervisor
    from perdure.server.joint_stop import JointStop

    if handlers is not None:
        share = max(handlers.process_count // len(configs), 1)
        if handlers.count not in (None, total := share * len(configs)):
            reason = f"each engine process runs the same number of workers, so there are {total}"
            _warn([f"--processes {handlers.count} is ignored: {reason}"])
        handlers = msgspec.structs.replace(handlers, count=share)
    names = [each.node_name for each in configs]
    clock = SystemClock()
    stop = JointStop(names, configs[0].shutdown_timeout_ms, clock) if machine is None else None
    work = partial(_run_worker, names=names, handlers=handlers, machine=machine, joint_stop=stop)
    grace_s = handlers.worker.grace_s if handlers is not None else 0
    return EngineSupervisor(configs, work, clock, grace_s, machine, stop).run(on_ready)


def _run_worker(
    config: Config,
    on_ready: Callable[[ReadyInfo], None],
    names: list[str],
    handlers: HandlerOptions | None,
    machine: "MachineStatus | None",
    joint_stop: "JointStop | None",
) -> int:
    """The main function of a child engine process. Runs its node, and returns the exit code.

    ``names`` lists the node names of all engine processes on this machine, including this one.
    """
    # Only the first process announces that the services are ready.
    if handlers is not None and config.node_name != names[0]:
        handlers = msgspec.structs.replace(handlers, on_connected=lambda _: None)
    others = (name for name in names if name != config.node_name)
    siblings = tuple(config.base_dir.absolute() / name / ADMIN_SOCKET for name in others)
    try:
        return run(
            config,
            on_ready,
            sibling_sockets=siblings,
            machine=machine,
            joint_stop=joint_stop,
            handlers=handlers,
        )
    except PerdureError as error:
        print_error(f"{config.node_name}: {error.message}", error.code)
        # The supervisor would retry after the usual code, although a restart can't fix this.
        is_permanent = isinstance(error, SnapshotForeign)
        return exit_codes.START if is_permanent else exit_codes.exit_code(error)
    except Exception:  # bulkhead: an engine process has to print its own failure
        traceback.print_exc()
        return exit_codes.BUG


def _wait_for_lock(config: Config, folder: Path) -> bool:
    """Waits for a previous process to release its lock on the data directory.

    Returns False if a stop signal arrives first.
    """
    timeout_ms = config.lock_timeout_ms
    if timeout_ms is None:  # in a terminal, a second node is more likely to be a mistake
        timeout_ms = 0 if sys.stderr is not None and sys.stderr.isatty() else LOCK_TIMEOUT_MS
    return wait_until_unlocked(folder, timeout_ms)


def _log_configuration(loaded: ResolvedConfig) -> None:
    start_logging(loaded.config)
    if loaded.file is not None:
        log.info("config.file.read", file=str(loaded.file))
    address = loaded.config.ingress.bind_address
    if (
        loaded.sources.get("ingress.bind-address", DEFAULT).name == PLATFORM_PORT
        and address.is_loopback
    ):
        advice = (
            "the ingress uses PORT, but only this machine can reach it: on a hosting platform, "
            "set bind-ip to '*'"
        )
        log.warning("config.port.loopback", address=str(address), advice=advice)
    variable = next(filter(os.environ.get, _TRACING_VARIABLES), None)
    if variable is not None and loaded.config.tracing_endpoint is None:
        # This is no warning, because the variable may be meant for the program.
        advice = "the node exports no traces of its own: to enable them, set tracing-endpoint"
        log.info("traces.disabled", variable=variable, advice=advice)


def emit_ready(info: ReadyInfo) -> None:
    """Prints a ``ready`` event with the node's addresses, as one line of JSON."""
    document = {
        "event": "ready",
        "pid": os.getpid(),
        "ingress_url": info.ingress_url,
        "admin_url": info.admin_url,
        "node_url": info.node_url,
        "data_directory": str(info.data_directory.absolute()),
        "started_in_ms": info.started_in_ms,
        "records_replayed": info.records_replayed,
    }
    click.echo(json.dumps(document))
