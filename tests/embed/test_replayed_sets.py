"""A set that is serialized in another order isn't a changed value, but a reordered list is."""

from dataclasses import dataclass

import pytest

from perdure import App, Service, Workflow, handler, mapping, promise, signal, state
from perdure.embed.check.server_check import check_server
from perdure.sdk.detectors import guard
from perdure.sdk.serialization.aes_gcm import AesGcmCodec
from perdure.sdk.serving.check.checker import Checker


@dataclass(eq=False)
class Role:
    scopes: frozenset[int]
    ranks: list[int]


@pytest.mark.parametrize("has_codec", [False, True])
def test_only_the_order_of_sets_is_ignored(durable, has_codec):
    scopes, ranks = [0, 8], [1, 2]  # these hashes collide, so insertion determines the order
    roles = Service("Roles", elsewhere=True)

    @roles.handler
    async def grant(role: Role, note: str = "") -> None: ...

    class Review(Workflow, elsewhere=True):
        latest = state(Role(frozenset(), []))
        by_name = mapping(Role)
        chosen = promise(Role)

        @handler
        async def run(self) -> None:
            role = Role(frozenset(scopes), [*ranks])
            await grant(role)
            grant.send(role, "again")
            self.latest = self.by_name["ada"] = role
            await self.chosen.resolve(role)
            await signal("approved", bool)

    def check():
        checker = Checker(app, is_strict=True)
        with guard.paused():
            durable._do(check_server(checker, durable._engine.admin))
        assert checker.counts["invocation"] == 1
        return checker.findings

    app = App(roles, Review, codec=AesGcmCodec({"key": bytes(32)}) if has_codec else None)
    durable.serve(app)
    durable.run(Review("first").run)
    durable.settle()
    assert [*frozenset(scopes)] != [*frozenset(scopes[::-1])]
    scopes.reverse()
    assert check() == []
    ranks.reverse()
    assert check()
    ranks.reverse()
    scopes[0] = 9
    assert check()
