"""The process that loads a program, and checks items against it until its worker kills it."""

import asyncio
import os
import sys
import time
from collections.abc import Container

from perdure.core.processes.release import take_release
from perdure.proto.check import Survey
from perdure.proto.check_exchange import service_of, unchecked
from perdure.sdk.serving import loaded_code
from perdure.sdk.serving.app import App
from perdure.sdk.serving.check.checker import Checker
from perdure.sdk.serving.inspection.child import WorkerLink, connect, isolated_import
from perdure.sdk.serving.inspection.description import CannotLoad
from perdure.sdk.serving.inspection.loading import load_services
from perdure.sdk.serving.inspection.messages import CheckSetup, Message
from perdure.sdk.serving.inspection.replies import name_failure
from perdure.sdk.serving.program import UnusableProgram, load_app


def main() -> None:
    worker = connect()
    setup: CheckSetup = worker.receive()
    with isolated_import(worker):
        app = _load_from_disk(setup) if setup.on_disk else _load_running(worker, setup)
    unloaded = () if setup.on_disk else {each.service for each in setup.handlers} - {*app.services}
    try:
        asyncio.SelectorEventLoop().run_until_complete(_serve(worker, app, unloaded))
    finally:
        os._exit(1)  # the program's exit handlers could remove something that the worker still uses


def _load_running(worker: WorkerLink, setup: CheckSetup) -> App:
    services = load_services(setup.program, setup.handlers)
    return App(*services, codec=worker.make_codec(setup.codec), inspection="off")


def _load_from_disk(setup: CheckSetup) -> App:
    """Loads the program as a new worker would."""
    loaded_code.is_inspecting = True
    sys.argv[:] = setup.program.argv
    try:
        os.chdir(take_release().directory or setup.program.directory or os.curdir)
        app = load_app(setup.on_disk)
    except UnusableProgram as error:
        raise CannotLoad(str(error)) from error
    except Exception as error:  # bulkhead: the import runs the program's code
        raise CannotLoad(f"importing the program raised {name_failure(error)}") from error
    if app.inspection == "off":
        raise CannotLoad("the new code has turned inspection off")
    return app


async def _serve(worker: WorkerLink, app: App, unloaded: Container[str]) -> None:
    checker = Checker(app, is_isolated=True)
    while True:
        started = time.process_time()
        item = worker.receive()
        if isinstance(item, Survey):
            worker.send(Message.FINISHED, (checker.review(item), time.process_time() - started))
        elif service_of(item) in unloaded:
            finding = unchecked(item, "import", "importing the program doesn't declare the service")
            worker.send(Message.FINISHED, (finding, 0.0))
        else:
            worker.send(Message.FINISHED, (await checker.add(item), time.process_time() - started))
