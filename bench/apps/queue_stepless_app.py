"""The task for perdure without a step. Running this module starts the producer."""

import os
from functools import partial

from bench.apps import producer
from perdure import Service, SyncClient

queue = Service("Queue")


@queue.handler
def task(number: int) -> None:
    producer.mark_finished()


if __name__ == "__main__":
    with SyncClient(os.environ["BENCH_BROKER"]) as client:
        producer.serve(partial(client.send, task), lambda numbers: client.send_many(task, numbers))
