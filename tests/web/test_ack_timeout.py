"""The ACK timeout, in states of TCP that a real connection takes minutes to reach."""

import socket
import struct
import sys

import pytest

from perdure.web.ack_timeout import ACK_TIMEOUT_MS, AckTimeout

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's TCP_INFO")

# The offsets of the fields in Linux's struct tcp_info.
BYTES = {"retransmits": 2, "probes": 3}
WORDS = {"unacked": 24, "last_data_sent": 44, "last_ack_recv": 56, "notsent_bytes": 144}
RETRANSMITTING = {"retransmits": 5, "unacked": 1, "last_data_sent": 500, "last_ack_recv": 30_000}


class _Socket:
    family = socket.AF_INET

    def __init__(self, **fields):
        self.fields = fields

    def getsockopt(self, level, option, size):
        reported = bytearray(256)
        for name, value in self.fields.items():
            struct.pack_into("B" if name in BYTES else "I", reported, (BYTES | WORDS)[name], value)
        return bytes(reported[:size])


@pytest.mark.parametrize(
    ("fields", "expires"),
    [
        pytest.param(RETRANSMITTING, True, id="unanswered retransmission"),
        pytest.param({"probes": 1, "notsent_bytes": 1}, True, id="unanswered window probe"),
        pytest.param({"notsent_bytes": 1}, False, id="answered window probe"),
        pytest.param({"probes": 2}, False, id="keep-alive has its own limit"),
        pytest.param(RETRANSMITTING | {"last_data_sent": 30_000}, False, id="peer has no room"),
        pytest.param(RETRANSMITTING | {"last_ack_recv": 900}, False, id="lossy link"),
    ],
)
def test_timeout_expires_only_if_the_peer_is_silent(fields, expires):
    timeout = AckTimeout(_Socket(**fields), ACK_TIMEOUT_MS)
    assert [timeout.check() for _ in range(10)] == [False] * 9 + [expires]


def test_acknowledgement_restarts_the_timeout():
    sock = _Socket()
    timeout = AckTimeout(sock, ACK_TIMEOUT_MS)
    for fields in [RETRANSMITTING] * 9 + [{}] + [RETRANSMITTING] * 9:
        sock.fields = fields
        assert not timeout.check()
    assert timeout.check()
