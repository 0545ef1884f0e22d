"""A program whose server's address leads to something else goes on trying."""

import asyncio

import pytest

from perdure import App, Service
from perdure.sdk.serving import connecting
from perdure.sdk.serving.connecting import Connector, Program
from perdure.sdk.serving.endpoint import Endpoint

shop = Service("Shop", elsewhere=True)
_PAGE = b"HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\n<html>"


@shop.handler
async def buy() -> None: ...


def test_page_in_place_of_an_answer_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connecting, "_REPORTED_DELAY_S", 0)

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(_PAGE)
        writer.close()

    async def check() -> None:
        reported: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        page = await asyncio.start_server(answer, "127.0.0.1", 0)
        url = f"http://127.0.0.1:{page.sockets[0].getsockname()[1]}"
        app = App(shop)
        program = Program(name="shop", version="1")
        connector = Connector(
            app, Endpoint(app), program, url, lambda _, line: reported.set_result(line)
        )
        running = asyncio.create_task(connector.run())
        await asyncio.wait([running, reported], return_when=asyncio.FIRST_COMPLETED, timeout=20)
        assert not running.done()
        assert "address of its ingress" in reported.result()
        running.cancel()
        await asyncio.wait([running])
        page.close()

    asyncio.run(check())
