"""The task for perdure. Running this module starts the producer."""

import os
from functools import partial

from bench.apps import producer
from perdure import Service, SyncClient, step

queue = Service("Queue")


@step
def work(number: int) -> None:
    producer.mark_finished()


@queue.handler
async def task(number: int) -> None:
    await work(number)


if __name__ == "__main__":
    with SyncClient(os.environ["BENCH_BROKER"]) as client:
        producer.serve(partial(client.send, task), lambda numbers: client.send_many(task, numbers))
