"""A full stream with ``streams.keep = "latest"`` drops its oldest content."""

import pytest
from msgspec.structs import replace
from tests.admin.api.running_node import RunningNode, request

from perdure.node.config.enums import StreamKeep
from perdure.node.config.stream_settings import StreamsConfig

LIMIT = 64 * 1024


@pytest.mark.long
@pytest.mark.parametrize(("size", "count"), [(LIMIT // 4, 12), (1, 2_100)])
def test_full_stream_stays_close_to_its_limit(tmp_path, size, count):
    streams = StreamsConfig(bytes_max=LIMIT, keep=StreamKeep.LATEST)
    node = RunningNode(tmp_path, configure=lambda config: replace(config, streams=streams))
    path, headers = "/perdure/streams/log", {"content-type": "text/plain"}
    node.start()
    try:
        assert request(node.ingress_url, "PUT", path, b"", headers).status == 201
        for _ in range(count):
            assert request(node.ingress_url, "POST", path, b"x" * size, headers).status == 204
        (stream,) = node.admin("GET", "/perdure/streams").json()["streams"]
        assert LIMIT // 2 < stream["bytes"] <= LIMIT
    finally:
        node.stop()
