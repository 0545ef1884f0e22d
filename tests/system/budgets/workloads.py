"""The requests that have a budget, and the client process that sends them.

``python -m tests.system.budgets.workloads`` reads a workload's name from each line of its input,
sends one request, and prints a line when it has the response. It is a separate process because
Django's settings are global.
"""

import json
import os
import sys
from collections.abc import Callable, Mapping
from functools import cache, partial
from http.client import HTTPConnection
from typing import NamedTuple
from urllib.parse import urlsplit

Send = Callable[[], object]


class Workload(NamedTuple):
    """A program, and a request that is sent to it repeatedly."""

    program: str
    """The argument of ``perdure up``."""
    connect: Callable[[str], Send]
    """Takes the ingress URL, and returns a function that sends one request."""
    variables: Mapping[str, str] = {}
    """Environment variables for the node and the client, the same for all uses of a program."""
    partition_count: int = 1
    """With more than one, call only objects: a service's partition depends on a random id."""


def _http(path: str, document: object, url: str) -> Send:
    connection = HTTPConnection(urlsplit(url).netloc, timeout=60)
    body = json.dumps(document).encode()

    def send() -> None:
        connection.request("POST", path, body, {"content-type": "application/json"})
        response = connection.getresponse()
        content = response.read()
        assert response.status in (200, 202), (response.status, content)

    return send


def _client(url: str) -> Send:
    from tests.system.budgets.programs.plain import steps

    from perdure import SyncClient

    return partial(SyncClient(url).send, steps, 0)


def _django(_url: str) -> Send:
    import django

    django.setup()
    from tests.system.budgets.programs.shop.tasks import echo

    return partial(echo.enqueue, 1)


PLAIN = "tests.system.budgets.programs.plain"
FAN_OUT_KEYS = ["0", "1", "2", "3", "4", "5", "6", "11"]  # two in each partition
_ORDER = {"lines": [{"sku": "SKU-000001", "count": 1}] * 10}
_MONTH_SECONDS = 30 * 86_400

WORKLOADS = {
    "no_steps": Workload(PLAIN, partial(_http, "/Work/steps", 0)),
    "three_steps": Workload(PLAIN, partial(_http, "/Work/steps", 3)),
    "async_step": Workload(PLAIN, partial(_http, "/Work/task", 1)),
    "object_call": Workload(PLAIN, partial(_http, "/Counter/a/add", 1)),
    "client_send": Workload(PLAIN, _client),
    "sleeper": Workload(PLAIN, partial(_http, "/Work/nap/send", _MONTH_SECONDS)),
    "fan_out": Workload(
        "tests.system.budgets.programs.fan_out",
        partial(_http, "/Parent/a/fan_out", FAN_OUT_KEYS),
        partition_count=4,
    ),
    "model_with_defaults": Workload(
        "tests.system.budgets.programs.models", partial(_http, "/Work/place", _ORDER)
    ),
    "django_task": Workload(
        "perdure.django.handlers",
        _django,
        {"DJANGO_SETTINGS_MODULE": "tests.system.budgets.programs.shop.settings"},
    ),
}


def main() -> None:
    connect = cache(lambda name: WORKLOADS[name].connect(os.environ["INGRESS_URL"]))
    for line in sys.stdin:
        send = connect(line.strip())
        send()
        print("done", flush=True)


if __name__ == "__main__":
    main()
