"""Starting a workflow with an empty key works, and logs a warning."""

import pytest

from perdure import Object, Service, Workflow, handler

EMPTY_KEY = "workflow KeyedOrder is started with an empty key"

shop = Service("KeyedShop", elsewhere=True)


class KeyedOrder(Workflow, elsewhere=True):
    @handler
    async def run(self) -> str:
        return "shipped"


class KeyedStock(Object, elsewhere=True):
    @handler
    async def count(self) -> int:
        return 1


@shop.handler
async def order_later(key: str) -> None:
    KeyedOrder(key).run.using(delay=86_400).send()


@pytest.mark.warns(EMPTY_KEY)
def test_workflow_runs_with_one_warning(durable, caplog):
    durable.serve(KeyedOrder)
    assert durable.client.call(KeyedOrder("").run) == "shipped"
    assert caplog.text.count(EMPTY_KEY) == 1


@pytest.mark.warns(EMPTY_KEY)
def test_client_warns_before_the_workflow_runs(durable):
    durable.serve(KeyedOrder)
    durable.client.using(delay=86_400).send(KeyedOrder("").run)


@pytest.mark.warns(EMPTY_KEY)
def test_handler_warns_before_the_workflow_runs(durable):
    durable.serve(shop, KeyedOrder)
    durable.client.call(order_later, "")


def test_other_keys_and_objects_get_no_warning(durable):
    durable.serve(KeyedOrder, KeyedStock)
    started = durable.client.send(KeyedOrder("1").run)
    assert durable.client.invocation(KeyedOrder("").run, started.id).result() == "shipped"
    assert durable.client.call(KeyedStock("").count) == 1
