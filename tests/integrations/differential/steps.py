"""Steps that many entries share."""

from perdure import step


@step
async def echo(value):
    return value


def make_note(side):
    """Returns a step that notes a side effect, and returns its last argument."""

    @step
    async def note(key, value):
        side.effect(key, value)
        return value

    return note
