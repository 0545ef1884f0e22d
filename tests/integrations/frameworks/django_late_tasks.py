"""Tasks that are stopped at a chosen stage. They log to files, as some run in their own process."""

import asyncio
from pathlib import Path

from tests.integrations.frameworks.django_app import task
from tests.support.polling import wait_for
from tests.support.step_timeouts import overrun

from perdure import RetryLater
from perdure.django import task_options
from perdure.django.tasks_api import task_finished


def note(log, line):
    with Path(log).open("a") as file:
        print(line, file=file)


def on_finished(task_result, **_):
    if task_result.task.module_path.startswith(__name__):
        [log] = task_result.args
        note(log, task_result.status)
        wait_for(lambda: not Path(log).with_name("hold").exists())


task_finished.connect(on_finished)


@task
def block(log):
    note(log, "ran")
    overrun()


@task
async def wait(log):
    note(log, "ran")
    await asyncio.Event().wait()


@task
async def wait_once(log):
    if not await asyncio.to_thread(Path(log).exists):
        await wait.func(log)


@task
def back_off(log):
    note(log, "ran")
    raise RetryLater(3600)


@task
@task_options(timeout=0.01, tries=2)
def late(log):
    block.func(log)


@task
@task_options(timeout=0.01, tries=1)
def late_on_last_attempt(log):
    block.func(log)


@task
def quick(log):
    note(log, "ran")


@task
async def quick_async(log):
    note(log, "ran")


@task
@task_options(process=True)
def quick_in_process(log):
    note(log, "ran")
