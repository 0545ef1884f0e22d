"""The ``[streams]`` configuration table."""

import msgspec

from perdure.core.limits import KIB, STREAM_BYTES_MAX
from perdure.node.config.enums import StreamKeep
from perdure.node.config.modes import ALL_NODES
from perdure.node.config.setting_field import setting
from perdure.node.config.value_types import BOOLEAN, ORIGINS, choice, optional, size


class StreamsConfig(msgspec.Struct, frozen=True, kw_only=True):
    """[Streams](streams.md) let clients read output while it is still being written."""

    bytes_max: int = setting(
        STREAM_BYTES_MAX,
        size(64 * KIB, 64 * STREAM_BYTES_MAX),
        ALL_NODES,
        "Maximum size of a stream. Each append counts as the size of its content plus 32 bytes.",
    )
    keep: StreamKeep = setting(
        StreamKeep.ALL,
        choice(StreamKeep),
        ALL_NODES,
        "What to do when a stream reaches `streams.bytes-max`. `all` rejects further appends with "
        "status 413, and `latest` discards the oldest content. Streams that belong to an "
        "invocation always use `all`.",
    )
    create: bool | None = setting(
        None,
        optional(BOOLEAN, "auto"),
        ALL_NODES,
        "Allow callers to create standalone streams, which don't belong to an invocation. To "
        "prevent anonymous callers from filling the disk, `auto` allows this only if the ingress "
        "listens on a loopback address or requires authentication.",
    )
    public_cache: bool = setting(
        False,
        BOOLEAN,
        ALL_NODES,
        "Allow shared caches, such as a CDN, to store the content of standalone streams. The "
        "cache can then serve many readers with a single request to the node.",
    )
    webhooks: tuple[str, ...] = setting(
        (),
        ORIGINS,
        ALL_NODES,
        "The origins that stream subscriptions are allowed to send webhooks to. If the ingress "
        "listens on a loopback address, servers on the same machine are also allowed.",
    )
