"""Transfers between accounts, which run on the nodes while their volumes are destroyed."""

from perdure import Object, Service, handler, state

bank = Service("Bank")


class Account(Object):
    entries = state(factory=list[tuple[int, int]])

    @handler
    async def book(self, number: int, amount: int) -> None:
        self.entries = [*self.entries, (number, amount)]

    @handler
    async def statement(self) -> list[tuple[int, int]]:
        return self.entries


@bank.handler
async def transfer(number: int, payer: str, payee: str) -> None:
    await Account(payer).book(number, -1)
    await Account(payee).book(number, 1)
