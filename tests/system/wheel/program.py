"""A user's program, run in a clean environment by ``test_extras.py``.

``perdure run`` serves its handlers. As a script, it imports all public names and calls them.
"""

import importlib
import sys
from dataclasses import dataclass

import perdure
from perdure import Service, SyncClient, now, step, sync, uuid4

shop = Service("Shop")
sync_shop = sync.Service("SyncShop")


@dataclass
class Receipt:
    item: str
    cents: int


@step
def charge(item: str) -> Receipt:
    return Receipt(item, 990)


@shop.handler
async def buy(item: str) -> Receipt:
    now()
    uuid4()
    return await charge(item)


@sync.step
def charge_sync(item: str) -> Receipt:
    return Receipt(item, 990)


@sync_shop.handler
def buy_sync(item: str) -> Receipt:
    sync.now()
    return charge_sync(item)


def import_public_names(has_server: bool) -> None:
    for package in ("perdure", "perdure.sync", "perdure.streams"):
        module = importlib.import_module(package)
        for name in module.__all__:
            if has_server or name != "Embedded":
                getattr(module, name)
    if not has_server:
        try:
            perdure.Embedded  # noqa: B018
        except ImportError as error:
            assert "perdure[server]" in str(error), error
        else:
            raise AssertionError("the environment unexpectedly contains the server")


def main(url: str, kind: str, *modules: str) -> None:
    assert perdure.__file__.startswith(sys.prefix), f"{perdure.__file__} is not from the wheel"
    import_public_names(has_server=kind == "server")
    if "django" in modules:
        import django
        from django.conf import settings

        tasks = {"default": {"BACKEND": "perdure.django.Backend"}}
        settings.configure(INSTALLED_APPS=["perdure.django"], TASKS=tasks)
        django.setup()
    for module in modules:
        importlib.import_module(module)
    with SyncClient(url) as client:
        assert client.call(buy, "tea") == client.call(buy_sync, "tea") == Receipt("tea", 990)


if __name__ == "__main__":
    main(*sys.argv[1:])
