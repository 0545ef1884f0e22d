"""Settings of streams. Pure."""

import msgspec

from perdure.core.limits import KIB, STREAM_BYTES_MAX
from perdure.node.config.enums import StreamKeep
from perdure.node.config.modes import ALL_NODES
from perdure.node.config.setting_field import setting
from perdure.node.config.value_types import BOOLEAN, ORIGINS, choice, optional, size


class StreamsConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Streams that are read while they are written. [Streams](streams.md) explains them."""

    bytes_max: int = setting(
        STREAM_BYTES_MAX,
        size(64 * KIB, 64 * STREAM_BYTES_MAX),
        ALL_NODES,
        "Largest size of a stream. Each append counts 32 bytes more than its content.",
    )
    keep: StreamKeep = setting(
        StreamKeep.ALL,
        choice(StreamKeep),
        ALL_NODES,
        "What happens when a stream reaches that size. `all`: it takes no more (status 413). "
        "`latest`: its oldest content goes. Streams of invocations always keep all.",
    )
    create: bool | None = setting(
        None,
        optional(BOOLEAN, "auto"),
        ALL_NODES,
        "Allow callers to make streams that belong to no invocation. `auto`: only while the "
        "ingress listens on loopback, or needs API keys. So strangers can't fill the disk.",
    )
    public_cache: bool = setting(
        False,
        BOOLEAN,
        ALL_NODES,
        "Allow shared caches, such as a CDN, to keep the content of streams that belong to no "
        "invocation. Then one request of the cache serves many readers.",
    )
    webhooks: tuple[str, ...] = setting(
        (),
        ORIGINS,
        ALL_NODES,
        "Servers that subscriptions to streams may call. While the ingress listens on loopback, "
        "they may also call all servers on this machine.",
    )
