"""An invocation's page numbers its attempts as the attempt history does."""

from tests.embed.admin_requests import admin

from perdure import Retry, Service

mill = Service("NumberedMill", elsewhere=True)


@mill.handler(retry=Retry(first=600))
async def grind() -> None:
    raise ConnectionError("no grain")


def test_attempt_numbers_agree_after_a_restart(durable):
    durable.serve(mill)
    path = f"/perdure/invocations/{durable.client.send(grind).id}"
    for number in (1, 2, 3):
        durable.advance(seconds=5)
        page, history = admin(durable, "GET", path), admin(durable, "GET", f"{path}/attempts/0")
        assert page["attempt_count"] == history["attempts"][-1]["number"] == number
        assert f"attempt {number} failed" in page["reason"]["sentence"]
        durable._do(durable._engine.crash())
