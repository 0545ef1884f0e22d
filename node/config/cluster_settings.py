"""Settings of a cluster: its nodes, the connections between them, and the metadata store. Pure."""

from pathlib import Path

import msgspec

from perdure.node.config.modes import ALL_NODES, CLUSTERS, PROCESS_GROUPS, SERVERS, Risk
from perdure.node.config.setting_field import setting
from perdure.node.config.value_types import (
    ADDRESS,
    BOOLEAN,
    CERTIFICATE_NAMES,
    DESTINATION,
    ENDPOINTS,
    MEMBERS,
    NAME,
    PATH,
    REACHABLE_ADDRESS,
    TEXT,
    ZONES,
    count,
    optional,
)
from perdure.node.config.values import Address

_WITH_ETCD = CLUSTERS.given("etcd.endpoints")


class ClusterConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Several nodes that work as one server and replicate the log. A node runs alone if neither
    `cluster.members` nor `etcd.endpoints` is set."""

    members: tuple[tuple[str, str], ...] = setting(
        (),
        MEMBERS,
        CLUSTERS,
        "Names and addresses of the first nodes. List an odd number, and the same on every node. "
        "An address is the node's `cluster.bind-address` as the other nodes reach it. These nodes "
        "store the cluster's metadata, and use the next port after it for that, until the "
        "cluster or `perdure cluster voters` chooses others.",
    )
    bind_address: Address = setting(
        Address("127.0.0.1", 5123),
        ADDRESS,
        PROCESS_GROUPS,
        "Address on which the node listens for other nodes.",
    )
    advertised_address: str | None = setting(
        None,
        optional(REACHABLE_ADDRESS, "auto"),
        CLUSTERS,
        "Address at which the other nodes reach this one. `auto`: its address in "
        "`cluster.members`, or else the bind address.",
    )
    secret_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        CLUSTERS,
        "File with a secret of at least 16 bytes, the same on every node. Only nodes with the "
        "secret can connect, and what they send is encrypted.",
    )
    other_secret_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        CLUSTERS,
        "File with a second secret that the node accepts from others but doesn't use itself. It "
        "lets you replace the secret without a stop.",
    )
    encryption: bool = setting(
        True,
        BOOLEAN,
        CLUSTERS.given("cluster.secret-file").without("cluster.tls-certificate-file"),
        "Encrypt the connections between nodes. `false` saves CPU time in a network that you "
        "trust. Set the same on every node: a change needs a stop of all nodes.",
    )
    compression: bool = setting(
        True,
        BOOLEAN,
        CLUSTERS,
        "Compress large messages to and from nodes in other zones. This uses at most about a tenth "
        "of a core. Turn it off if someone who can submit calls can also observe the network: the "
        "sizes of compressed messages reveal something about their content, even with encryption.",
    )
    tls_certificate_file: Path | None = setting(
        None, optional(PATH, "none"), PROCESS_GROUPS, "PEM file with this node's certificate chain."
    )
    tls_key_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        PROCESS_GROUPS,
        "PEM file with the private key of the certificate.",
    )
    tls_authority_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        PROCESS_GROUPS,
        "PEM file with the certificate of the authority that signs the nodes' certificates.",
    )
    tls_allowed_names: tuple[str, ...] = setting(
        (),
        CERTIFICATE_NAMES,
        PROCESS_GROUPS,
        "Names in the certificates of nodes that may connect. `*.` stands for one label. `none`: "
        "all certificates of the authority are accepted.",
    )
    tls_server_name: str | None = setting(
        None,
        optional(TEXT, "none"),
        PROCESS_GROUPS,
        "Name that the certificates of all nodes contain. `none`: a certificate must be for the "
        "host that is called.",
    )
    insecure: bool = setting(
        False,
        BOOLEAN,
        CLUSTERS.without("cluster.secret-file", "cluster.tls-certificate-file"),
        "Allow connections from other machines although neither a secret nor certificates are set.",
    )
    replication: int = setting(
        2,
        count(1, 5),
        CLUSTERS,
        "Number of nodes that must store a record before it is committed. Read only when the "
        "cluster is created.",
    )
    partition_replicas: int = setting(
        3,
        count(1, 7),
        CLUSTERS,
        "Number of nodes that hold the tables of a partition. Read only when the cluster is "
        "created.",
    )
    zone: str | None = setting(
        None,
        optional(NAME, "none"),
        ALL_NODES,
        "Failure zone of the node, such as its data centre. Copies are spread over zones, and a "
        "record is acknowledged only when it is in two of them ([details](high-availability.md)).",
    )
    zone_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        ALL_NODES,
        "File that contains the zone, for platforms that discover it at startup. It is used if "
        "`cluster.zone` is not set. An empty file means no zone.",
    )
    host: str | None = setting(
        None,
        optional(NAME, "none"),
        CLUSTERS,
        "Name of the machine that the node runs on. Give nodes that share a machine the same "
        "value, so that copies are spread over machines. `none`: the name of the node, which "
        "all of its engine processes share.",
    )
    leader_zones: tuple[str, ...] = setting(
        (),
        ZONES,
        CLUSTERS,
        "Preferred zones for partition leaders, best first. Each partition is led in the first of "
        "these zones that has a usable replica. Set the same on every node: if they differ, the "
        "most common list applies and `perdure cluster status` warns. `none`: leaders are spread "
        "over all nodes.",
    )
    restore_from: str | None = setting(
        None,
        optional(DESTINATION, "none"),
        SERVERS.guarding(Risk.DATA),
        "Create the node or cluster with the state of these snapshots: `s3://bucket/prefix` or "
        "`file:///directory`, the same on every node. The settings under `snapshots` say how to "
        "reach the store. Read only when there is no data yet. The result is a new cluster, so "
        "`snapshots.destination` must differ.",
    )
    restore_set: str | None = setting(
        None,
        optional(NAME, "newest"),
        SERVERS.given("cluster.restore-from").guarding(Risk.DATA),
        "Name of the set of snapshots that `cluster.restore-from` uses.",
    )


class EtcdConfig(msgspec.Struct, frozen=True, kw_only=True):
    """An existing etcd cluster that stores the metadata instead of the nodes. Use the same values
    on every node, and leave `cluster.members` empty. New nodes join when they start."""

    endpoints: tuple[str, ...] = setting(
        (),
        ENDPOINTS,
        CLUSTERS,
        "Client addresses of etcd, version 3.4 or later. `none`: etcd is not used.",
    )
    prefix: str | None = setting(
        None,
        optional(TEXT, "auto"),
        _WITH_ETCD,
        "Prefix of all keys in etcd. Two clusters must not share one. `auto`: `perdure/`, the "
        "cluster's name and `/`.",
    )
    user: str | None = setting(
        None,
        optional(TEXT, "none"),
        _WITH_ETCD,
        "User name, if etcd requires a login. The user needs the right to read and write keys with "
        "the prefix.",
    )
    password_file: Path | None = setting(
        None, optional(PATH, "none"), _WITH_ETCD, "File with the password of `etcd.user`."
    )
    tls_authority_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        _WITH_ETCD,
        "PEM file with the certificate of the authority that signs etcd's certificates. `none`: "
        "connections to etcd are not encrypted.",
    )
    tls_certificate_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        _WITH_ETCD,
        "PEM file with a client certificate, if etcd requires one.",
    )
    tls_key_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        _WITH_ETCD,
        "PEM file with the private key of the client certificate.",
    )
