"""A Django task, and a handler that does the same work in a step."""

from bench.apps.shapes_app import FINISHED, write_mark
from bench.apps.shapes_app import other as other
from perdure import Service, step

try:
    from django.tasks import task
except ImportError:  # before Django 6
    from django_tasks import task

site = Service("Site")


@task
def as_task(number: int) -> None:
    write_mark(number, FINISHED)


@step
def work(number: int) -> None:
    write_mark(number, FINISHED)


@site.handler
async def as_handler(number: int) -> None:
    await work(number)
