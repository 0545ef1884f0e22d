"""An exception in a payload codec is retried, unless the codec asks for a pause."""

import pytest

from perdure.sdk.errors import UndecodablePayload
from perdure.sdk.runtime.payloads import payloads_for


class Vault:
    def encode(self, content: bytes) -> bytes:
        return content

    def decode(self, content: bytes) -> bytes:
        raise ConnectionError("the key service is down")


class StrictVault(Vault):
    full_coverage = True


@pytest.mark.parametrize(
    ("codec", "error"), [(Vault(), ConnectionError), (StrictVault(), UndecodablePayload)]
)
def test_only_an_explicit_attribute_turns_an_outage_into_a_pause(codec, error):
    with pytest.raises(error, match="the key service is down"):
        payloads_for(codec).decode(b"1")
