"""Steps that commit with the rows of Django's models."""

import pytest
from django.db import connection, models, transaction

from perdure import Service, create_step_table, step
from perdure.testing import Durable, Stuck


class Order(models.Model):
    item = models.TextField()

    class Meta:
        app_label = "shop"


calls = list[str]()
shop = Service("DjangoShop", elsewhere=True)


@step(once=transaction.atomic)
def book(item: str) -> int:
    calls.append(item)
    return Order.objects.create(item=item).pk


@shop.handler
async def buy(item: str) -> int:
    return await book(item)


@pytest.fixture(autouse=True)
def tables(database: None) -> None:
    with connection.schema_editor() as editor:
        editor.create_model(Order)
    create_step_table(transaction.atomic)
    calls.clear()


@pytest.mark.slow
def test_each_crash_leaves_one_row(durable: Durable) -> None:
    for number, run in enumerate(durable.crashes(buy, "tea"), 1):
        assert run.result == Order.objects.count() == len(calls) == number
    assert number == 4


def test_failed_step_leaves_nothing(durable: Durable) -> None:
    @step(once=transaction.atomic)
    def fail_once(item: str) -> int:
        key = Order.objects.create(item=item).pk
        calls.append(item)
        if len(calls) == 1:
            raise OSError("no milk")
        return key

    @shop.handler
    async def drink() -> int:
        return await fail_once("milk")

    assert durable.run(drink).result == Order.objects.count() == 1
    assert len(calls) == 2


def test_successful_exit_pauses_because_it_has_rolled_back(durable: Durable) -> None:
    @step(once=transaction.atomic)
    def book_and_exit() -> None:
        Order.objects.create(item="tea")
        raise SystemExit(0)

    @shop.handler
    async def order_and_exit() -> None:
        await book_and_exit()

    with pytest.raises(Stuck, match="before its transaction was committed"):
        _ = durable.run(order_and_exit).result
    assert not Order.objects.exists()


def test_model_as_result_pauses_with_its_line(durable: Durable) -> None:
    @step(once=transaction.atomic)
    def book_row(item: str):  # type: ignore[no-untyped-def]
        return Order.objects.create(item=item)

    @shop.handler
    async def order_row() -> None:
        await book_row("tea")

    with pytest.raises(Stuck, match=r"book_row \(test_django_steps.py:\d+\) .* type Order"):
        _ = durable.run(order_row).result
    assert Order.objects.count() == 0
    with pytest.raises(TypeError, match=r"book_typed_row \(test_django_steps.py:\d+\): the type"):

        @step(once=transaction.atomic)
        def book_typed_row(item: str) -> Order:
            return Order.objects.create(item=item)
