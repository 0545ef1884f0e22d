"""Tests how settings are read that may be missing, or that are lists."""

import pytest
from tests.node.config.loading import load

from perdure.core.errors import InvalidConfiguration


def test_empty_variable_leaves_optional_setting_out() -> None:
    """Kubernetes and Compose pass variables without a value as empty ones."""
    config = load("", {"PERDURE_CLUSTER__ZONE": "", "PERDURE_SNAPSHOTS__DESTINATION": " "}).config
    assert (config.cluster.zone, config.snapshots.destination) == (None, None)


def test_names_of_certificates_are_a_list() -> None:
    key = "PERDURE_CLUSTER__TLS_ALLOWED_NAMES"
    for text, names in (("none", ()), ("", ()), ("a.example, *.b", ("a.example", "*.b"))):
        assert load("", {key: text}).config.cluster.tls_allowed_names == names
    table = '[cluster]\ntls-allowed-names = ["10.0.0.1"]\n'
    assert load(table).config.cluster.tls_allowed_names == ("10.0.0.1",)
    with pytest.raises(InvalidConfiguration, match="expected a list of names"):
        load("", {key: "*"})


def test_names_of_headers_are_in_lower_case() -> None:
    key = "PERDURE_INGRESS__HEADERS_NOT_RECORDED"
    for text, names in (
        ("", ()),
        ("none", ()),
        ("Cookie, x-session,cookie", ("cookie", "x-session")),
    ):
        assert load("", {key: text}).config.ingress.headers_not_recorded == names
    for wrong in ('["my cookie"]', '{ cookie = "x" }'):
        with pytest.raises(InvalidConfiguration, match="expected a list of header names"):
            load(f"[ingress]\nheaders-not-recorded = {wrong}\n")
