"""The task for Dramatiq. Running this module starts the producer."""

import os

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from bench.apps import producer

dramatiq.set_broker(RedisBroker(url=os.environ["BENCH_BROKER"]))


@dramatiq.actor
def task(number: int) -> None:
    producer.mark_finished()


if __name__ == "__main__":
    producer.serve(task.send, lambda numbers: dramatiq.group(map(task.message, numbers)).run())
