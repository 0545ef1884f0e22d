"""Many streams through one client and one server; ``make soak-http`` runs a million."""

import os

import pytest
from bench.soak_http import soak
from tests.web.codec_pair import VERSIONS

STREAMS = int(os.environ.get("SOAK_STREAMS", "20000"))


@pytest.mark.long
@pytest.mark.parametrize("version", VERSIONS)
def test_soak(version: str) -> None:
    assert soak(STREAMS, "zttp", version), "every request gets a response"
