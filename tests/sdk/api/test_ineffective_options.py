"""A declaration that has no effect causes a warning, or an error if it matters for safety."""

import pickle
from datetime import timedelta

import pytest

from perdure import AesGcmCodec, App, Pool, Retry, Service

carriers = Service("Carriers")


@carriers.handler(pools=Pool("carrier/{input:/name}", concurrency=10))
async def ship(name: str, parcel: int) -> None: ...


def test_pool_for_one_value_of_a_template_is_reported_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    Pool("carrier/post", concurrency=1)
    Pool("carrier/unlimited")
    Pool("carriers-of-another-program", concurrency=1)
    for _ in range(2):
        App(carriers).discover("", is_streaming=True)
    (message,) = (each for each in caplog.messages if "@carrier" in each)
    assert "@carrier/post have no effect" in message


@pytest.mark.parametrize(
    ("longest", "delay"), [(60, 120), (60.0, 120), (30, 30), (timedelta(minutes=1), 60)]
)
def test_first_delay_above_the_longest_is_reported(longest: float | timedelta, delay: int) -> None:
    with pytest.warns(RuntimeWarning, match=f"wait {delay} seconds") as caught:
        assert Retry(first=120, longest=longest).delay(1) == delay
    assert caught[0].filename == __file__


@pytest.mark.parametrize(("option", "delay"), [("first", 120), ("longest", 0.1)])
def test_default_delay_gives_way_without_a_warning(option: str, delay: float) -> None:
    assert pickle.loads(pickle.dumps(Retry(**{option: delay}))).delay(1) == delay


def test_previous_codec_that_overrides_accept_plaintext_is_rejected() -> None:
    previous = AesGcmCodec({"1": bytes(32)})
    with pytest.raises(ValueError, match="accept_plaintext=False would have no effect"):
        AesGcmCodec({"2": bytes(32)}, previous=previous, accept_plaintext=False)
