"""The task for Celery. Running this module starts the producer."""

import os

from celery import Celery, group

from bench.apps import producer

app = Celery("bench", broker=os.environ["BENCH_BROKER"])
app.conf.task_acks_late = True  # otherwise, a task is lost if its worker dies
app.conf.task_reject_on_worker_lost = True


@app.task(name="task")
def task(number: int) -> None:
    producer.mark_finished()


if __name__ == "__main__":
    producer.serve(task.delay, lambda numbers: group(map(task.s, numbers)).apply_async())
