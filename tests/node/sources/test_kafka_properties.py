"""Properties of Kafka clients, as users set them."""

import pytest

from perdure.core.errors import BadRequest
from perdure.node.sources.kafka_properties import (
    KNOWN,
    check_properties,
    is_in_library,
    make_config,
)

_OF_CONNECTIONS = {"bootstrap.servers", "metadata.broker.list"}


@pytest.mark.slow
def test_library_has_all_known_properties() -> None:
    assert all(map(is_in_library, KNOWN - _OF_CONNECTIONS - {"log_level"}))


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("bootstrap.server", "did you mean bootstrap.servers?"),
        ("auto.offset.rest", "did you mean auto.offset.reset?"),
        ("sasl.jaas.config", "did you mean sasl.username and sasl.password?"),
        ("ssl.truststore.location", "did you mean ssl.ca.location?"),
        ("rebalance_cb", "no property rebalance_cb"),
        ("zzzzzz", "librdkafka's property names"),
    ],
)
def test_wrong_name_is_refused_with_the_nearest(name: str, message: str) -> None:
    with pytest.raises(BadRequest, match="there is no property") as caught:
        check_properties({"client.id": "me", name: "x"})
    assert message in str(caught.value)


def test_options_count_before_properties() -> None:
    config = make_config("sub_1", {"group.id": "a", "debug": "all"}, {"group.id": "b"})
    assert (config["group.id"], config["debug"], config["client.id"]) == ("b", "all", "perdure")
    assert make_config("sub_1", {}, {})["group.id"] == "sub_1"


def test_empty_group_is_refused() -> None:
    """The library would end the process."""
    with pytest.raises(ValueError, match=r"group\.id is empty"):
        make_config("sub_1", {"group.id": ""}, {})
