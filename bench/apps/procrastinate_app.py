"""The task for Procrastinate. Running this module starts the producer."""

import os

from procrastinate import App, PsycopgConnector

from bench.apps import producer

app = App(connector=PsycopgConnector(conninfo=os.environ["BENCH_BROKER"]))


@app.task(name="task")
def task(number: int) -> None:
    producer.mark_finished()


if __name__ == "__main__":
    with app.open():
        app.schema_manager.apply_schema()
        producer.serve(
            lambda number: task.defer(number=number),
            lambda numbers: task.batch_defer(*({"number": number} for number in numbers)),
        )
