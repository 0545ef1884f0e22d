"""Objects and workflows that override handlers, compared with ordinary classes."""

from dataclasses import dataclass

from tests.integrations.differential.harness import agrees, reports
from tests.integrations.differential.steps import make_note

from perdure import Object, Workflow, handler, sync


@dataclass
class Keyed:
    key: str


@agrees
def test_super_in_an_object(side):
    note = make_note(side)
    base, declare = side.pick((Keyed, lambda method: method), (Object, handler))

    class Account(base):
        @declare
        async def pay(self, cents: int) -> int:
            return await note(self.key, cents)

    class Premium(Account):
        @declare
        async def pay(self, cents: int) -> int:
            return await super().pay(cents - 1) if cents else -1

    side.serve(Premium)

    async def main(name):
        return await Premium(name).pay(2)

    return main


@agrees
def test_super_in_a_workflow(side):
    note = make_note(side)
    base, declare = side.pick((Keyed, lambda method: method), (Workflow, handler))

    class Account(base):
        @declare
        async def run(self, cents: int) -> int:
            return await note(self.key, cents)

    class Premium(Account):
        @declare
        async def run(self, cents: int) -> int:
            return await super().run(cents - 1) if cents else -1

    side.serve(Premium)

    async def main(name):
        return await Premium(name).run(2)

    return main


@agrees
def test_super_reaches_a_mixin(side):
    note = make_note(side)
    base, declare = side.pick((Keyed, lambda method: method), (Object, handler))

    class Account:
        @declare
        async def pay(self, cents: int) -> int:
            return await note(self.key, cents)

    class Premium(Account, base):
        @declare
        async def pay(self, cents: int) -> int:
            return await super().pay(cents - 1) if cents else -1

    side.serve(Premium)

    async def main(name):
        return await Premium(name).pay(2)

    return main


@agrees
def test_super_in_an_ordinary_method(side):
    note = make_note(side)
    base, declare = side.pick((Keyed, lambda method: method), (Object, handler))

    class Account(base):
        @declare
        async def pay(self, cents: int) -> int:
            return await note(self.key, cents)

    class Premium(Account):
        @declare
        async def buy(self, cents: int) -> int:
            return await self.pay(cents)

        async def pay(self, cents: int) -> int:
            return await super().pay(cents - 1) if cents else -1

    side.serve(Premium)

    async def main(name):
        return await Premium(name).buy(2)

    return main


@reports("super().pay(...)")
def test_call_through_the_base_class(side):
    note = make_note(side)
    base, declare = side.pick((Keyed, lambda method: method), (Object, handler))

    class Account(base):
        @declare
        async def pay(self, cents: int) -> int:
            return await note(self.key, cents)

    class Premium(Account):
        @declare
        async def pay(self, cents: int) -> int:
            return await Account.pay(self, cents)  # reported

    side.serve(Premium)

    async def main(name):
        return await Premium(name).pay(2)

    return main


@reports("runs the override", "different names")
def test_send_through_super(side):
    note = make_note(side)
    base, declare = side.pick((Keyed, lambda method: method), (Object, handler))

    class Account(base):
        @declare
        async def pay(self, cents: int) -> int:
            return await note(self.key, cents)

    class Premium(Account):
        @declare
        async def pay(self, cents: int) -> int:
            if cents:
                super().pay.send(0)  # reported
            return cents

    side.serve(Premium)

    async def main(name):
        return await Premium(name).pay(2)

    return main


@agrees
def test_synchronous_super_in_a_diamond(side):
    base, declare = side.pick((Keyed, lambda method: method), (Object, sync.handler))

    class Account(base):
        @declare
        def describe(self) -> str:
            return sync.step(str.upper)(self.key)

    class Premium(Account):
        @declare
        def describe(self) -> str:
            return f"premium {super().describe()}"

    class Joint(Account):
        @declare
        def describe(self) -> str:
            return f"joint {super().describe()}"

    class Family(Premium, Joint):
        pass

    side.serve(Family)

    def main(name):
        return Family(name).describe()

    return main


def test_super_reaches_a_stub_of_the_base_class(durable):
    class Account(Object, elsewhere=True):
        @handler
        async def pay(self) -> int:
            return 1

    class Premium(Account, elsewhere=True):
        @handler
        async def pay(self) -> int:
            return 10 * await super().pay()

    durable.serve(Premium)
    durable.stub(Account.pay, 2)
    assert durable.run(Premium("ada").pay).result == 20
