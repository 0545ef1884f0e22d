"""A shop goes through a year of releases, while orders from all earlier releases are waiting.

Each month, a developer makes the obvious edit, is stopped by ``perdure check``, and applies the
remedy that it suggests. Every release runs in a new directory and process, as a container would.
The shop's original code is in ``shop_releases.py``.
"""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from tests.sdk.connected_processes import server
from tests.system.process.shop_releases import Shop

pytestmark = [pytest.mark.slow, pytest.mark.long]

GUARDS = {"add-screen", "remove-fax", "move-charge", "add-text"}


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shop]:
    # Orders would normally suspend after a minute, long before the next release.
    monkeypatch.setenv("PERDURE_INVOKER__INACTIVITY_TIMEOUT", "500ms")
    with server(tmp_path / "data") as running, closing(Shop(tmp_path, running)) as shop:
        yield shop


def test_each_side_effect_happens_once_and_no_old_code_is_left(shop: Shop) -> None:
    open_the_shop(shop)
    add_a_step(shop)
    remove_a_step(shop)
    move_a_step_across_a_wait(shop)
    change_a_helper(shop)
    rename_a_step_a_task_and_the_handler(shop)
    change_the_types_of_a_result_and_of_state(shop)
    change_the_type_of_the_input(shop)
    release_a_mistake_and_roll_back(shop)
    rename_the_file(shop)
    delete_the_old_code(shop)
    delete_the_guards(shop)

    shop.finish_orders(placed_until="December")
    shop.send_surveys()
    assert shop.read_ledger() == shop.expected_ledger
    assert shop.count_sales() == shop.orders_placed
    assert "changed(" not in shop.source and ".previous" not in shop.source


def open_the_shop(shop: Shop) -> None:
    shop.effects = {"reserve", "fax", "charge", "email ordered", "email packed", "survey"}
    shop.release("January")


def add_a_step(shop: Shop) -> None:
    shop.edit("""
        + @step
        + def screen(order: str) -> None:
        +     record(order, "screen")
          shop = Service("Shop")

        +     await screen(order)
              await reserve(order)
    """)
    shop.check_fails('if changed("add-screen"):')
    shop.edit("""
        -     await screen(order)
        +     if changed("add-screen"):
        +         await screen(order)
    """)
    shop.effects.add("screen")
    shop.release("February")


def remove_a_step(shop: Shop) -> None:
    shop.edit("""
        -     await fax(order)
    """)
    shop.check_fails('if not changed("remove-fax"):')
    shop.edit("""
              await reserve(order)
        +     if not changed("remove-fax"):
        +         await fax(order)
    """)
    shop.effects.remove("fax")
    shop.release("March")


def move_a_step_across_a_wait(shop: Shop) -> None:
    """Orders that are waiting between the two places must not be charged again."""
    shop.edit("""
        -     await charge(order)
              await notify(order, "ordered")
              await signal("packed", bool)
        +     await charge(order)
    """)
    shop.check_fails('if not changed("move-charge"):', 'if changed("move-charge"):')
    shop.edit("""
        +     if not changed("move-charge"):
        +         await charge(order)
              await notify(order, "ordered")
              await signal("packed", bool)
        -     await charge(order)
        +     if changed("move-charge"):
        +         await charge(order)
    """)
    shop.release("April")


def change_a_helper(shop: Shop) -> None:
    """The helper runs just before each wait. An order gets either both text messages or neither."""
    shop.edit("""
        + @step
        + def text(order: str, news: str) -> None:
        +     record(order, f"text {news}")
          async def notify(order: str, news: str) -> None:
              await email(order, news)
        +     await text(order, news)
    """)
    shop.check_fails('if changed("add-text"):')
    shop.edit("""
        -     await text(order, news)
        +     if changed("add-text"):
        +         await text(order, news)
    """)
    shop.effects |= {"text ordered", "text packed"}
    shop.release("May")


def rename_a_step_a_task_and_the_handler(shop: Shop) -> None:
    shop.rename(reserve="hold_stock", survey="ask_for_review", buy="fulfil")
    shop.check_fails('@shop.handler(name="buy")', '@task_options(name="shop.survey")')
    shop.edit("""
        - @shop.handler
        + @shop.handler(name="buy")

          @task
        + @task_options(name="shop.survey")
    """)
    shop.check_fails('@step(name="reserve")')
    shop.edit("""
        - @step
        + @step(name="reserve")
          def hold_stock(order: str) -> None:
    """)
    shop.release("June")


def change_the_types_of_a_result_and_of_state(shop: Shop) -> None:
    shop.edit("""
        + @dataclass
        + class Receipt:
        +     cents: int
          @step
        - def charge(order: str) -> int:
        + def charge(order: str) -> Receipt:
              record(order, "charge")
        -     return 990
        +     return Receipt(990)

        + @dataclass
        + class Total:
        +     orders: int = 0
          class Sales(Object):
        -     total = state(0)
        +     total = state(factory=Total)

        -         self.total += orders
        -         return self.total
        +         self.total.orders += orders
        +         return self.total.orders
    """)
    shop.check_fails("def charge(...) -> NewType | OldType", "total: State[NewType | OldType]")
    shop.edit("""
        - def charge(order: str) -> Receipt:
        + def charge(order: str) -> Receipt | int:

        -     total = state(factory=Total)
        +     total: State[Total | int] = state(factory=Total)

        +         if isinstance(self.total, int):
        +             self.total = Total(self.total)
                  self.total.orders += orders
    """)
    shop.release("July")


def change_the_type_of_the_input(shop: Shop) -> None:
    shop.edit("""
        + @dataclass
        + class Basket:
        +     order: str
        +     country: str
          @shop.handler(name="buy")
        - async def fulfil(order: str) -> None:
        + async def fulfil(basket: Basket) -> None:
        +     order = basket.order
    """)
    shop.check_fails("@fulfil.previous")
    shop.keep_previous("fulfil", of="July", name="before_baskets")
    shop.to_input = lambda order: {"order": order, "country": "NZ"}
    shop.release("August")


def release_a_mistake_and_roll_back(shop: Shop) -> None:
    """Restoring the old file isn't enough, because the bad release has taken orders too."""
    shop.edit("""
              order = basket.order
        +     await email(order, "coupon")
    """)
    shop.keep_previous("fulfil", of="August", name="before_coupons")
    shop.effects.add("email coupon")
    shop.release("September")

    shop.source = shop.releases["August"]
    shop.check_fails("@fulfil.previous")
    shop.keep_previous("fulfil", of="September", name="with_coupons")
    shop.effects.remove("email coupon")
    shop.release("Rollback")


def rename_the_file(shop: Shop) -> None:
    shop.file = "store.py"
    shop.release("October", "--replace")
    shop.background_check_passes()


def delete_the_old_code(shop: Shop) -> None:
    assert shop.find_deletable() == set()
    shop.finish_orders(placed_until="February")
    assert shop.find_deletable() == {"add-screen", "remove-fax"}
    shop.finish_orders(placed_until="September")
    assert shop.find_deletable() == {*GUARDS, "before_baskets", "with_coupons"}

    shop.delete_previous("fulfil", "before_baskets")
    shop.delete_previous("fulfil", "with_coupons")
    shop.edit("""
        -     if changed("add-screen"):
        -         await screen(order)
        +     changed("add-screen", retired=True)
        +     await screen(order)

        -     if not changed("remove-fax"):
        -         await fax(order)
        +     changed("remove-fax", retired=True)

        -     if not changed("move-charge"):
        -         await charge(order)
        +     changed("move-charge", retired=True)

        -     if changed("move-charge"):
        -         await charge(order)
        +     changed("move-charge", retired=True)
        +     await charge(order)

        -     if changed("add-text"):
        -         await text(order, news)
        +     changed("add-text", retired=True)
        +     await text(order, news)
    """)
    shop.release("November")


def delete_the_guards(shop: Shop) -> None:
    """November's orders can keep waiting, because a retired guard records nothing."""
    assert shop.find_deletable() == set()
    shop.finish_orders(placed_until="October")
    assert shop.find_deletable() == GUARDS

    shop.delete_lines("retired=True")
    shop.release("December")
