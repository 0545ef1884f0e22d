"""The ``[cluster]`` and ``[etcd]`` configuration tables."""

from pathlib import Path

import msgspec

from perdure.core.limits import LOG_COPIES_MAX, TABLE_COPIES_MAX
from perdure.node.config.modes import (
    ALL_NODES,
    CLUSTERS,
    PROCESS_GROUPS,
    SERVERS,
    Risk,
)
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
    TIME,
    ZONES,
    count,
    optional,
)
from perdure.node.config.values import Address

_WITH_ETCD = CLUSTERS.given("etcd.endpoints")


class ClusterConfig(msgspec.Struct, frozen=True, kw_only=True):
    """A cluster is a group of nodes that replicate the log and act as one server. If neither
    `cluster.members` nor `etcd.endpoints` is set, the node runs on its own."""

    members: tuple[tuple[str, str], ...] = setting(
        (),
        MEMBERS,
        CLUSTERS,
        "The names and addresses of the initial nodes. List an odd number of nodes, and use the "
        "same list on every node. Each address is that node's `cluster.bind-address`, as seen "
        "from the other nodes. These nodes store the cluster's metadata until other voters are "
        "chosen, either automatically or with `perdure cluster voters`. For metadata traffic, "
        "they also listen on the next higher port.",
    )
    bind_address: Address = setting(
        Address("127.0.0.1", 5123),
        ADDRESS,
        PROCESS_GROUPS,
        "The address on which the node listens for connections from other nodes.",
    )
    advertised_address: str | None = setting(
        None,
        optional(REACHABLE_ADDRESS, "auto"),
        CLUSTERS,
        "The address at which other nodes reach this node. `auto` uses the node's entry in "
        "`cluster.members`, or the bind address if it has no entry.",
    )
    secret_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        CLUSTERS,
        "A file containing a shared secret of at least 16 bytes, which must be the same on every "
        "node. Only nodes that know the secret can connect, and the traffic between them is "
        "encrypted.",
    )
    other_secret_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        CLUSTERS,
        "A file containing a second secret, which the node accepts from other nodes but doesn't "
        "use for its own connections. This lets you rotate the secret without downtime.",
    )
    encryption: bool = setting(
        True,
        BOOLEAN,
        CLUSTERS.given("cluster.secret-file").without("cluster.tls-certificate-file"),
        "Encrypt connections between nodes. On a trusted network, you can set this to `false` to "
        "save CPU time. The value must be the same on every node, so you have to stop all nodes "
        "to change it.",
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
        None,
        optional(PATH, "none"),
        PROCESS_GROUPS,
        "A PEM file containing this node's certificate chain.",
    )
    tls_key_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        PROCESS_GROUPS,
        "A PEM file containing the private key for this node's certificate.",
    )
    tls_authority_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        PROCESS_GROUPS,
        "A PEM file containing the certificate authority (CA) that signs the nodes' certificates.",
    )
    tls_allowed_names: tuple[str, ...] = setting(
        (),
        CERTIFICATE_NAMES,
        PROCESS_GROUPS,
        "The certificate names that are allowed to connect as nodes. A leading `*.` matches one "
        "label. With `none`, any certificate signed by the CA is accepted.",
    )
    tls_server_name: str | None = setting(
        None,
        optional(TEXT, "none"),
        PROCESS_GROUPS,
        "The name to expect in every node's certificate. With `none`, a certificate must match "
        "the host being connected to.",
    )
    insecure: bool = setting(
        False,
        BOOLEAN,
        CLUSTERS.without("cluster.secret-file", "cluster.tls-certificate-file"),
        "Accept connections from other machines even if neither a secret nor certificates are "
        "configured.",
    )
    replication: int = setting(
        2,
        count(1, LOG_COPIES_MAX),
        CLUSTERS,
        "Number of nodes that must store a record before it is committed. This setting is read "
        "only when the cluster is created. To change it later, use `perdure cluster copies`.",
    )
    partition_replicas: int = setting(
        3,
        count(1, TABLE_COPIES_MAX),
        CLUSTERS,
        "Number of nodes that store a copy of each partition's tables. This setting is read only "
        "when the cluster is created. To change it later, use `perdure cluster copies`.",
    )
    zone: str | None = setting(
        None,
        optional(NAME, "none"),
        ALL_NODES,
        "The node's failure zone, such as its data centre or availability zone. Replicas are "
        "spread across zones, and a record is acknowledged only once it is stored in two zones. "
        "See [High availability](high-availability.md).",
    )
    zone_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        ALL_NODES,
        "A file containing the node's zone, for platforms that discover the zone at startup. It "
        "is used only if `cluster.zone` is not set. If the file is empty, the node has no zone.",
    )
    host: str | None = setting(
        None,
        optional(NAME, "none"),
        CLUSTERS,
        "The name of the machine that the node runs on. Give nodes on the same machine the same "
        "value, so that replicas are spread across machines. With `none`, the node's name is used "
        "for all of its engine processes.",
    )
    leader_zones: tuple[str, ...] = setting(
        (),
        ZONES,
        CLUSTERS,
        "The zones in which to run partition leaders, in order of preference. Each partition's "
        "leader runs in the first zone that has a usable replica. Use the same list on every "
        "node: if the lists differ, the most common one applies and `perdure cluster status` "
        "shows a warning. With `none`, leaders are spread across all nodes.",
    )
    restore_from: str | None = setting(
        None,
        optional(DESTINATION, "none"),
        SERVERS.guarding(Risk.DATA),
        "Restore a new node or cluster from the snapshots at this URL. Use the same value on "
        "every node, and configure access to the store as you would for `snapshots.destination`. "
        "This setting is read only if there is no data yet. It is usually the same as "
        "`snapshots.destination`. If that destination contains a newer set, the node refuses to "
        "start.",
    )
    restore_set: str | None = setting(
        None,
        optional(NAME, "newest"),
        SERVERS.given("cluster.restore-from").guarding(Risk.DATA),
        "The name of the snapshot set that `cluster.restore-from` restores. A named set is "
        "restored without the increments that follow it, unless you set `cluster.restore-until`.",
    )
    restore_until: int | None = setting(
        None,
        optional(TIME, "newest"),
        SERVERS.given("cluster.restore-from").guarding(Risk.DATA),
        "Restore the last state that was saved at or before this time. `cluster.restore-set` then "
        "only selects the generation. Confirm the loss of later changes with "
        "`cluster.restore-discard`.",
    )
    restore_discard: str | None = setting(
        None,
        optional(NAME, "none"),
        SERVERS.given("cluster.restore-from"),
        "Set this to the name of the newest set in `snapshots.destination` to confirm that you "
        "accept losing data by restoring an older set or omitting increments. It has no effect "
        "once a newer set exists.",
    )


class EtcdConfig(msgspec.Struct, frozen=True, kw_only=True):
    """You can store the cluster's metadata in an existing etcd cluster instead of on the nodes.
    Use the same values on every node, and leave `cluster.members` empty. New nodes join
    automatically when they start."""

    endpoints: tuple[str, ...] = setting(
        (),
        ENDPOINTS,
        CLUSTERS,
        "The client addresses of an etcd cluster, version 3.4 or later. With `none`, etcd is not "
        "used.",
    )
    prefix: str | None = setting(
        None,
        optional(TEXT, "auto"),
        _WITH_ETCD,
        "The prefix for all of the cluster's keys in etcd. Clusters must not share a prefix. "
        "`auto` means `perdure/`, followed by the cluster name and `/`.",
    )
    user: str | None = setting(
        None,
        optional(TEXT, "none"),
        _WITH_ETCD,
        "The user name, if etcd requires authentication. The user needs permission to read and "
        "write keys under the prefix.",
    )
    password_file: Path | None = setting(
        None, optional(PATH, "none"), _WITH_ETCD, "A file containing the password for `etcd.user`."
    )
    tls_authority_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        _WITH_ETCD,
        "A PEM file containing the certificate authority (CA) that signs etcd's certificates. "
        "With `none`, connections to etcd are not encrypted.",
    )
    tls_certificate_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        _WITH_ETCD,
        "A PEM file containing a client certificate, if etcd requires one.",
    )
    tls_key_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        _WITH_ETCD,
        "A PEM file containing the private key for the client certificate.",
    )
