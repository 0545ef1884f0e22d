"""Opens etcd as the metadata store. Import this module lazily, because it loads gRPC."""

from pathlib import Path

from perdure.access.store import create_access
from perdure.cluster.control.cluster_register import read_cluster
from perdure.cluster.control.membership import provision
from perdure.cluster.metadata.etcd import EtcdMetadata, EtcdSettings
from perdure.cluster.protocol.membership import CLUSTER_FORMAT_VERSION, ClusterMeta
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import InvalidConfiguration
from perdure.core.secret import Secret
from perdure.core.text_files import read_utf8
from perdure.node.config.model import Config


def open_etcd(config: Config, clock: Clock) -> EtcdMetadata:
    """Returns a metadata store backed by etcd, without connecting yet.

    Raises:
        InvalidConfiguration: The settings conflict, or a file can't be read.
    """
    return EtcdMetadata(read_settings(config), clock, lambda: read_settings(config))


def read_settings(config: Config) -> EtcdSettings:
    """Validates the etcd settings, and reads the credential files that they refer to.

    Raises:
        InvalidConfiguration: The settings conflict, or a file can't be read.
    """
    etcd = config.etcd
    if config.cluster.members:
        raise InvalidConfiguration(
            "etcd.endpoints and cluster.members are mutually exclusive: choose one, and use it on "
            "every node"
        )
    if (etcd.user is None) != (etcd.password_file is None):
        raise InvalidConfiguration(
            "etcd.user and etcd.password-file must be used together: set both, or neither"
        )
    if (etcd.tls_certificate_file is None) != (etcd.tls_key_file is None):
        raise InvalidConfiguration(
            "etcd.tls-certificate-file and etcd.tls-key-file must be used together: set both, or "
            "neither"
        )
    if etcd.tls_certificate_file is not None and etcd.tls_authority_file is None:
        raise InvalidConfiguration(
            "etcd.tls-certificate-file needs etcd.tls-authority-file: without it connections are "
            "not encrypted"
        )
    password = _read("etcd.password-file", etcd.password_file)
    try:
        text = (password or b"").decode().rstrip("\r\n")
    except UnicodeDecodeError:
        raise InvalidConfiguration(
            f"etcd.password-file {etcd.password_file} is not UTF-8 text"
        ) from None
    key = _read("etcd.tls-key-file", etcd.tls_key_file)
    return EtcdSettings(
        endpoints=etcd.endpoints,
        prefix=etcd.prefix if etcd.prefix is not None else f"perdure/{config.cluster_name}/",
        authority=_read("etcd.tls-authority-file", etcd.tls_authority_file),
        certificate=_read("etcd.tls-certificate-file", etcd.tls_certificate_file),
        key=Secret(key) if key is not None else None,
        user=etcd.user,
        password=Secret(text),
    )


async def provision_cluster(config: Config, clock: Clock, entropy: Entropy) -> ClusterMeta:
    """Returns the cluster's metadata from etcd, creating the cluster if necessary.

    Raises:
        InvalidConfiguration: The settings conflict, or a file can't be read.
        MetadataUnavailable: etcd isn't responding. The cluster may have been created.
        DataDirectoryTooNew: A newer release created the cluster.
    """
    cluster = config.cluster
    proposed = ClusterMeta(
        format=CLUSTER_FORMAT_VERSION,
        name=config.cluster_name,
        fingerprint=f"{entropy.bits(128):032x}",
        partition_count=config.initial_partition_count,
        replication=cluster.replication,
        partition_replicas=cluster.partition_replicas,
    )
    store = open_etcd(config, clock)
    try:
        known = await read_cluster(store)
        if known is not None:
            return known
        await create_access(store)
        return await provision(store, proposed)
    finally:
        await store.aclose()


def _read(key: str, path: Path | None) -> bytes | None:
    if path is None:
        return None
    try:
        return read_utf8(path)
    except OSError as error:
        raise InvalidConfiguration(f"{key}: {path} can't be read: {error.strerror}") from error
    except ValueError as error:
        raise InvalidConfiguration(f"{key}: {path} {error}") from error
