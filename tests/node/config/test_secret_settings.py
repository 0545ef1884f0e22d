"""Settings with credentials: errors and texts don't show them."""

import pytest

from perdure.core.errors import InvalidConfiguration
from perdure.node.config.loader import load


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("PERDURE_TRACING_ENDPOINT", "http://me:hidden@host/"),
        ("PERDURE_TRACING_HEADERS", "authorization Bearer hidden"),
        ("PERDURE_TRACING_HEADERS", '{authorization = "Bearer hidden\\u0001"}'),
        ("PERDURE_SNAPSHOTS__DESTINATION", "s3://key:hidden@bucket/x"),
        ("PERDURE_ETCD__ENDPOINTS", "http://me:hidden@host:2379"),
        ("RESTATE_TRACING_ENDPOINT", "http://me:hidden@host/"),
        ("PERDURE_TRACING_ENDPOINT", "http://host?token=hidden"),
        ("PERDURE_TRACING_ENDPOINT", "host:4318?token=hidden"),
        ("PERDURE_TRACING_ENDPOINT", "http:/me:hidden@host/?token=hidden"),
        ("PERDURE_TRACING_ENDPOINT", "http://[host/in?token=hidden"),
        ("PERDURE_SNAPSHOTS__DESTINATION", "az://container/x?sv=1&sig=hidden"),
    ],
)
def test_refused_values_are_shown_without_credentials(name: str, value: str) -> None:
    with pytest.raises(InvalidConfiguration) as caught:
        load(environment={name: value})
    assert name in caught.value.message
    assert "hidden" not in caught.value.message


def test_refused_url_is_shown_with_its_path() -> None:
    with pytest.raises(InvalidConfiguration) as caught:
        load(environment={"PERDURE_TRACING_ENDPOINT": "http://host/v1/traces?token=hidden"})
    assert "'http://host/v1/traces?***'" in caught.value.message


def test_headers_are_not_in_the_text_of_a_configuration() -> None:
    variables = {
        "PERDURE_TRACING_HEADERS": "authorization=hidden",
        "PERDURE_INVOKER__ADDITIONAL_REQUEST_HEADERS": "authorization=hidden",
    }
    assert "hidden" not in repr(load(environment=variables))
