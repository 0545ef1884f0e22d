"""Requests that place an order and enqueue its task, and are killed at once.

``python -m tests.integrations.frameworks.outbox_project.web_process 100`` prints the id of the last
task.
"""

import os
import signal
import sys
from random import Random

import django
from django.db import connection, transaction

os.environ.setdefault(
    "DJANGO_SETTINGS_MODULE", "tests.integrations.frameworks.outbox_project.settings"
)
django.setup()

from tests.integrations.frameworks.outbox_project.tasks import confirm  # noqa: E402 - the settings come first


def place_order(number: int, is_committed: bool) -> str:
    with transaction.atomic():
        with connection.cursor() as cursor:
            cursor.execute("insert into orders (number) values (%s)", [number])
        found: str = confirm.enqueue(number).id
        if not is_committed:
            os.kill(os.getpid(), signal.SIGKILL)
    return found


def main() -> None:
    """Has each order placed by a process of its own, which is killed right after the commit."""
    dice, count = Random(1), int(sys.argv[1])
    connection.close()  # This loads the database driver, which each process would otherwise import.
    for number in range(count):
        is_committed = dice.random() < 0.8
        process = os.fork()
        if process == 0:
            place_order(number, is_committed)
            os.kill(os.getpid(), signal.SIGKILL)
        _, status = os.waitpid(process, 0)
        assert os.WTERMSIG(status) == signal.SIGKILL
    print(place_order(count, True))


if __name__ == "__main__":
    main()
