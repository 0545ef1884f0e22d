"""Earlier releases ignored the options that ``step`` received along with an existing step."""

from perdure import Service, signal, step


@step
async def pack() -> None: ...


def test_replay_gets_past_ignored_options(durable):
    service, options = Service("Packing", elsewhere=True), {}

    @service.handler
    async def ship() -> bool:
        await step(pack, **options)()
        return await signal("collected", bool)

    durable.serve(service, replay="each")
    run = durable.start(ship)
    durable.advance(seconds=1)
    options["name"] = "wrap"
    run.signal("collected", True)
    assert run.result
