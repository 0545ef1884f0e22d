"""Checks the local machine's settings, data directory, disk, ports and open file limit.

The checks are read-only, except for a small temporary file that is used to measure sync latency.
"""

import os
import resource
import shutil
import socket
import statistics
from collections.abc import Iterator, Mapping
from pathlib import Path
from stat import S_IROTH
from urllib.parse import urlsplit

from perdure.cli.operations.diagnostics.findings import Finding, Level, ok
from perdure.cluster.transport.authentication import TlsFiles, check_exposure, read_secret
from perdure.core.clock import Clock
from perdure.core.errors import DataDirectoryLocked, DataDirectoryUnwritable, PerdureError
from perdure.core.limits import (
    DISK_FREE_AMPLE_BYTES,
    DISK_USED_CRITICAL_PERCENT,
    DISK_USED_WARNING_PERCENT,
)
from perdure.node.bootstrap.advertised_address import advertised_cluster_address
from perdure.node.bootstrap.metadata_member_config import listen_address
from perdure.node.config.model import Config, advertised
from perdure.node.config.values import Address
from perdure.node.invoker.clients.request_identity import read_signing_key
from perdure.node.invoker.clients.service_tls import ServiceTls
from perdure.server.listeners import open_certificate
from perdure.storage.data_directory import (
    check_owner,
    lock_folder,
    no_access,
    nodes_beside,
    open_disk,
    read_marker,
)
from perdure.storage.disk import sync_descriptor

# A disk is reported as slow if its median sync latency over SYNC_PROBES samples exceeds this.
SYNC_SLOW_MS = 20
SYNC_PROBES = 32
# The lowest acceptable file descriptor limit. Each connection and log file needs a descriptor.
OPEN_FILES_MIN = 4_096


_PROBE_BYTES = 4096
_LOCK = "LOCK"
_OTHER_USER = "run this command as the node's user, or make that user the owner of the directory"

_CONTAINER_MARKS = (".dockerenv", "run/.containerenv")  # created by Docker and Podman


def check_settings(config: Config, *, has_users: bool = True) -> Iterator[Finding]:
    """Checks that the settings are consistent, and that the files they refer to are readable.

    ``has_users`` means that the machine may have other users. In that case, world-readable secret
    files are reported too.
    """
    cluster = config.cluster
    found = [
        *_secret("cluster.secret-file", cluster.secret_file),
        *_secret("cluster.other-secret-file", cluster.other_secret_file),
        *_identity(config),
        *_http_tls(config),
        *(check_secret_files(config) if has_users else ()),
    ]
    tls = (cluster.tls_certificate_file, cluster.tls_key_file, cluster.tls_authority_file)
    has_tls = all(path is not None for path in tls)
    if any(path is not None for path in tls) and not has_tls:
        found.append(
            Finding(
                Level.CRITICAL,
                "settings",
                "the TLS certificate, key and authority must be set together",
                "cluster.tls-certificate-file, cluster.tls-key-file, cluster.tls-authority-file",
                "set all three settings or none of them",
            )
        )
    if has_tls:
        found.extend(_tls(config))
    if config.is_clustered:
        is_trusted = cluster.secret_file is not None or cluster.insecure or has_tls
        try:
            check_exposure(listen_address(cluster.bind_address), tls=None, is_trusted=is_trusted)
        except PerdureError as error:
            found.append(_failed("settings", error, "cluster.bind-address"))
        found += _stream_address(config)
    if config.etcd.endpoints:
        from perdure.node.bootstrap.etcd_metadata import read_settings

        try:
            read_settings(config)
        except PerdureError as error:
            found.append(_failed("settings", error, "etcd"))
    yield from found or [ok("settings", "the settings are consistent")]


def _stream_address(config: Config) -> Iterator[Finding]:
    """Reports a node that advertises a loopback ingress URL but a non-loopback cluster address.

    Services access streams through that URL, so those on other machines couldn't reach them.
    """
    port, ingress = config.ingress.bind_address.port, config.ingress
    url = advertised(ingress.advertised_address, ingress.bind_address, port, has_tls=config.has_tls)
    try:
        node = advertised_cluster_address(config)
    except PerdureError:
        return  # the node reports this error itself at startup
    if _is_here(urlsplit(url).hostname) and not _is_here(urlsplit(f"//{node}").hostname):
        what = (
            f"services on other machines can't reach {url}, the URL that they are given for streams"
        )
        advice = (
            "if you run services on other machines, set this to a URL at which they can reach "
            "the node or the cluster"
        )
        yield Finding(Level.NOTE, "settings", what, "ingress.advertised-address", advice)


def _is_here(host: str | None) -> bool:
    return Address(host or "", 0).is_loopback


def _secret(setting: str, path: Path | None) -> Iterator[Finding]:
    if path is None:
        return
    try:
        read_secret(path)
    except PerdureError as error:
        yield _failed("settings", error, setting)


def _tls(config: Config) -> Iterator[Finding]:
    """Checks the cluster's TLS files by loading them the way the node does."""
    certificate, key, authority = (
        config.cluster.tls_certificate_file,
        config.cluster.tls_key_file,
        config.cluster.tls_authority_file,
    )
    assert certificate is not None and key is not None and authority is not None
    try:
        TlsFiles(certificate=certificate, key=key, authority=authority).check()
    except PerdureError as error:
        yield _failed("settings", error, "cluster.tls-certificate-file and related settings")


def _http_tls(config: Config) -> Iterator[Finding]:
    """Checks that the TLS files for serving HTTPS and for calling services can be loaded."""
    try:
        open_certificate(config.tls)
    except PerdureError as error:
        yield _failed("settings", error, "tls")
    try:
        ServiceTls(config.invoker)
    except PerdureError as error:
        yield _failed("settings", error, "invoker")


def _identity(config: Config) -> Iterator[Finding]:
    """Checks that the request signing key, if configured, is readable."""
    path = config.invoker.request_identity_private_key_pem_file
    if path is None:
        return
    try:
        read_signing_key(path)
    except PerdureError as error:
        yield _failed("settings", error, "invoker.request-identity-private-key-pem-file")


def check_folder(config: Config, *, has_users: bool = True) -> tuple[bool, list[Finding]]:
    """Checks that the data directory is accessible and belongs to the configured node.

    Returns ``(is_running, findings)``, where ``is_running`` means that a node holds the directory's
    lock. If ``has_users`` is true, also warns if other users of the machine can access the
    directory.
    """
    folder = config.base_dir / config.node_name
    where = str(folder)
    if not os.path.exists(folder):
        parent = existing_folder(folder)
        # The directory may exist but be hidden from this user, because its parent is private.
        if not os.access(parent, os.X_OK):
            what = f"the current user can't access {parent}"
            return False, [Finding(Level.CRITICAL, "data directory", what, where, _OTHER_USER)]
        if not os.access(parent, os.W_OK):
            advice = f"give the node's user write access to {parent}"
            what = "the data directory can't be created"
            return False, [Finding(Level.CRITICAL, "data directory", what, where, advice)]
        return False, [_empty(folder)]
    if not os.access(folder, os.R_OK | os.W_OK | os.X_OK):
        what = "the current user can't read and write the directory"
        return False, [Finding(Level.CRITICAL, "data directory", what, where, _OTHER_USER)]
    is_running = False
    try:
        # Never create the lock file. If root ran this check, the node's user couldn't open it.
        if (folder / _LOCK).exists():
            lock_folder(folder).release()
    except DataDirectoryLocked:
        is_running = True
    except DataDirectoryUnwritable as error:
        return False, [_inaccessible(error, where)]
    try:
        marker = read_marker(open_disk(folder))
        if marker is not None:
            check_owner(marker, config.cluster_name, config.node_name)
    except PerdureError as error:
        return is_running, [_failed("data directory", error, where)]
    except OSError as error:  # for example, if another user's command created the files
        refused = no_access(folder, error)
        refused.__cause__ = error
        return is_running, [_inaccessible(refused, where)]
    if marker is None:
        return is_running, [_empty(folder)]
    runs = "which is running" if is_running else "which is not running"
    what = (
        f"the directory belongs to node {marker.node} of cluster {marker.cluster}, {runs}. The "
        f"node has been started {marker.generation} times"
    )
    found = [ok("data directory", what, where)]
    if has_users and folder.stat().st_mode & 0o077:
        what = (
            "other users of this machine can read the directory, which contains all of your "
            "services' data"
        )
        found.append(Finding(Level.WARNING, "data directory", what, where, f"chmod 700 {folder}"))
    return is_running, found


def _empty(folder: Path) -> Finding:
    """Returns the finding for an empty or missing data directory.

    This is a warning if a sibling directory holds another node's data, since ``node-name`` may have
    changed by accident.
    """
    what = (
        "the directory is empty"
        if folder.exists()
        else "the directory doesn't exist yet and will be created on first start"
    )
    others = nodes_beside(folder)
    if not others:
        return Finding(Level.NOTE, "data directory", what, str(folder))
    what += f". {folder.parent} contains the data of {', '.join(others)}"
    advice = f"to use that data, set node-name = {others[0]}"
    return Finding(Level.WARNING, "data directory", what, str(folder), advice)


def _inaccessible(error: PerdureError, where: str) -> Finding:
    """Returns the finding for a data directory that the current user can't open."""
    if not isinstance(error.__cause__, PermissionError):
        return _failed("data directory", error, where)
    what = f"the current user can't open {error.__cause__.filename or 'it'}"
    return Finding(Level.CRITICAL, "data directory", what, where, _OTHER_USER)


def check_disk(config: Config, clock: Clock) -> Iterator[Finding]:
    """Checks the free space and sync latency of the data directory's disk."""
    folder = existing_folder(config.base_dir / config.node_name)
    usage = shutil.disk_usage(folder)
    # Like df, exclude the blocks that are reserved for root.
    percent = 100 * usage.used // max(usage.used + usage.free, 1)
    what = f"{percent} % used, {usage.free // 1024**2} MiB free"
    if percent >= DISK_USED_WARNING_PERCENT and usage.free < DISK_FREE_AMPLE_BYTES:
        is_full = percent >= DISK_USED_CRITICAL_PERCENT
        level = Level.CRITICAL if is_full else Level.WARNING
        advice = "free up disk space: a node rejects new work when its disk is full"
        yield Finding(level, "disk space", what, str(folder), advice)
    else:
        yield ok("disk space", what, str(folder))
    try:
        times = _time_syncs(folder, clock)
    except OSError as error:
        what = f"can't write and sync a test file: {error.strerror}"
        advice = "check the disk and the permissions of the node's user"
        yield Finding(Level.CRITICAL, "disk sync", what, str(folder), advice)
        return
    median, worst = statistics.median(times), max(times)
    what = f"a sync takes {median:.2f} ms (median of {len(times)}), at most {worst:.2f} ms"
    if median > SYNC_SLOW_MS:
        advice = "use a faster, local disk: every durable step waits for one or two syncs"
        yield Finding(Level.WARNING, "disk sync", what, str(folder), advice)
    else:
        yield ok("disk sync", what, str(folder))


def check_ports(config: Config, *, is_running: bool) -> Iterator[Finding]:
    """Checks that a running node's ports are reachable, or that a stopped node's are free."""
    callers = [
        ("ingress.bind-address", config.ingress.bind_address),
        ("admin.bind-address", config.admin.bind_address),
        ("bind-address", config.bind_address),
    ]
    listeners = [*callers]
    if config.is_clustered:
        listeners.append(("cluster.bind-address", config.cluster.bind_address))
    if any(name == config.node_name for name, _ in config.cluster.members):
        bind = config.cluster.bind_address
        listeners.append(("cluster.bind-address, next port", Address(bind.host, bind.port + 1)))
    if is_running and all(address.port and _connect(address) for _, address in callers[:2]):
        what = "the node is running, but none of its ports accepts connections"
        advice = (
            "if the node was started with different settings, run this command with the same "
            "settings"
        )
        if config.bind_address.port and _connect(config.bind_address) is None:
            what = "the node is still starting"
            advice = (
                "check the node's log to see what it is waiting for, which is usually other nodes"
            )
        where = ", ".join(str(address) for _, address in callers)
        yield Finding(Level.CRITICAL, "ports", what, where, advice)
        return
    for key, address in listeners:
        if address.port == 0:
            continue
        problem = _connect(address) if is_running else _bind(address)
        where = f"{key} {address}"
        if problem is None:
            yield ok(
                "ports", "the port accepts connections" if is_running else "the port is free", where
            )
        elif is_running:
            advice = (
                "if the node was started with different settings, run this command with the same "
                "settings"
            )
            yield Finding(
                Level.CRITICAL, "ports", f"can't connect to the port: {problem}", where, advice
            )
        else:
            advice = (
                "stop the program that is using the port, or choose another address. If that "
                "program is a node with different settings, run this command with the same "
                "settings"
            )
            yield Finding(
                Level.CRITICAL, "ports", f"can't listen on the port: {problem}", where, advice
            )


def check_open_files() -> Iterator[Finding]:
    """Warns if the hard limit on open files is too low.

    The soft limit doesn't matter, because a node raises it at startup.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < OPEN_FILES_MIN:
        yield Finding(
            Level.WARNING,
            "open files",
            f"each process is limited to {hard} open files and sockets",
            "ulimit -Hn",
            f"raise the limit to at least {OPEN_FILES_MIN}: every connection and log file "
            "counts towards it",
        )
    else:
        yield ok("open files", "the limit on open files is high enough")


def _time_syncs(folder: Path, clock: Clock) -> list[float]:
    """Measures disk sync latency by repeatedly writing and syncing a temporary file in ``folder``.

    Returns the samples in milliseconds.
    """
    path = folder / f".doctor-{os.getpid()}"
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        block = b"\0" * _PROBE_BYTES
        os.pwrite(descriptor, block, 0)
        sync_descriptor(descriptor)
        times: list[float] = []
        for _ in range(SYNC_PROBES):
            began = clock.monotonic()
            os.pwrite(descriptor, block, 0)
            sync_descriptor(descriptor, is_data_only=True)
            times.append((clock.monotonic() - began) * 1000)
        return times
    finally:
        os.close(descriptor)
        path.unlink()


def _bind(address: Address) -> str | None:
    """Tries to bind an address. Returns the error message, or None on success."""
    is_ipv6 = socket.has_dualstack_ipv6() if not address.listen_host else ":" in address.host
    family = socket.AF_INET6 if is_ipv6 else socket.AF_INET
    with socket.socket(family) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((address.listen_host, address.port))
        except OSError as error:
            return error.strerror or str(error)
    return None


def _connect(address: Address) -> str | None:
    """Tries to connect to an address. Returns the error message, or None on success."""
    try:
        socket.create_connection((address.reachable_host, address.port), timeout=2).close()
    except OSError as error:
        return error.strerror or str(error)
    return None


def existing_folder(path: Path) -> Path:
    """Returns ``path`` if it exists, and its nearest existing ancestor otherwise."""
    path = path.absolute()
    while not os.path.exists(path):  # unlike Path.exists, this never raises PermissionError
        path = path.parent
    return path


def _failed(check: str, error: PerdureError, where: str) -> Finding:
    """Converts an error to a critical finding.

    Error messages usually have the form ``problem: advice``, so the message is split at its last
    colon.
    """
    what, _, advice = error.message.rpartition(": ")
    if error.__cause__ is not None and advice in str(error.__cause__):
        # The last part is a message from the OS or a library, not advice.
        what = error.message
        if isinstance(error.__cause__, OSError):
            advice = "check that the path is correct and that the node's user can read it"
        else:
            advice = f"see docs/errors/{error.code}.md"
    elif not what:
        what, advice = error.message, f"see docs/errors/{error.code}.md"
    return Finding(Level.CRITICAL, check, f"[{error.code}] {what}", where, advice)


def check_secret_files(config: Config) -> Iterator[Finding]:
    """Warns about secret files that are world-readable. Other checks report missing files."""
    cluster, etcd = config.cluster, config.etcd
    named: dict[str, Path | None] = {
        "cluster.secret-file": cluster.secret_file,
        "cluster.other-secret-file": cluster.other_secret_file,
        "cluster.tls-key-file": cluster.tls_key_file,
        "tls.key-file": config.tls.key_file,
        "etcd.password-file": etcd.password_file,
        "etcd.tls-key-file": etcd.tls_key_file,
        "snapshots.key-file": config.snapshots.key_file,
        "invoker.tls-key-file": config.invoker.tls_key_file,
        "invoker.request-identity-private-key-pem-file": (
            config.invoker.request_identity_private_key_pem_file
        ),
    }
    for setting, path in named.items():
        if path is not None and _is_world_readable(path):
            what = f"all users of this machine can read the secret in {setting}"
            advice = f"make the node's user the owner of the file, then run: chmod 600 {path}"
            yield Finding(Level.WARNING, "settings", what, str(path), advice)


def _is_world_readable(path: Path) -> bool:
    try:
        return bool(path.stat().st_mode & S_IROTH)
    except OSError:
        return False


def is_container(root: Path = Path("/"), environment: Mapping[str, str] = os.environ) -> bool:
    """Returns whether this process appears to be running in a container.

    ``perdure doctor`` assumes that a container has no other users who could read the node's files.
    """
    return "KUBERNETES_SERVICE_HOST" in environment or any(
        (root / each).exists() for each in _CONTAINER_MARKS
    )
