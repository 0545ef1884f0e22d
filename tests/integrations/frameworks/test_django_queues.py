"""Django queues that have their own workers."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.request import urlopen

import pytest
from django.conf import settings
from django.test import override_settings
from tests.integrations.frameworks import django_app as tasks
from tests.sdk.connected_processes import server
from tests.support.polling import wait_for
from tests.support.ports import free_port
from tools.repository import ROOT

from perdure.django.queues import SHARED_GROUP, find_shared_services, services_for

SERVICES = ["DjangoTask", "DjangoTask.mail", "Shop"]
SETTINGS = """
from tests.integrations.frameworks.django_settings import *

INSTALLED_APPS = [*INSTALLED_APPS, "tests.integrations.frameworks.django_app"]
TASKS["default"]["OPTIONS"] = {"separate_queues": ["mail"]}
"""


def _tasks(queues: list[str], **options: object) -> dict[str, object]:
    options["separate_queues"] = ["mail"]
    return {"default": {**settings.TASKS["default"], "QUEUES": queues, "OPTIONS": options}}


@pytest.fixture
def three_queues() -> Iterator[None]:
    with override_settings(TASKS=_tasks(["default", "low", "mail"])):
        yield


@pytest.mark.usefixtures("three_queues")
def test_queues_select_services() -> None:
    assert services_for(["mail"]) == ["DjangoTask.mail"]
    assert services_for(["default", "low"]) == [SHARED_GROUP]
    assert find_shared_services(SERVICES) == {"DjangoTask", "Shop"}
    with pytest.raises(ValueError, match="'low' shares its workers with 'default'"):
        services_for(["low"])
    with pytest.raises(ValueError, match="no queue 'gpu'"):
        services_for(["gpu"])


@pytest.mark.long
def test_a_worker_runs_only_its_queue(tmp_path: Path) -> None:
    (tmp_path / "mail_settings.py").write_text(SETTINGS)
    path = os.pathsep.join([str(tmp_path), str(ROOT)])
    environment = {**os.environ, "PYTHONPATH": path, "DJANGO_SETTINGS_MODULE": "mail_settings"}
    with server(tmp_path / "data") as node:
        command = [sys.executable, "-m", "django", "perdure", "--queues", "mail"]
        probe = f"127.0.0.1:{free_port()}"
        command += ["--connect", node.ingress_url, "--ready-address", probe]
        with subprocess.Popen(
            command, env=environment, cwd=tmp_path, stderr=subprocess.PIPE, text=True
        ) as worker:
            try:
                assert worker.stderr is not None
                assert any(line.startswith("Connected") for line in worker.stderr)
                urls = {"url": node.ingress_url, "admin_url": node.admin_url}
                with override_settings(TASKS=_tasks(["default", "mail"], **urls)):
                    other, mail = tasks.add.enqueue(1), tasks.add_later.enqueue(1, 2)
                    wait_for(mail.refresh, lambda _: mail.is_finished)
                    assert mail.return_value == [3]
                    other.refresh()
                    assert other.status == "READY"
                with urlopen(f"http://{probe}/ready") as response:
                    assert response.status == 200
            finally:
                worker.terminate()


@pytest.mark.long
@pytest.mark.parametrize(("options", "limit"), [(["--concurrency", "3"], 3), ([], 64)])
def test_concurrency_reaches_the_workers(tmp_path: Path, options: list[str], limit: int) -> None:
    (tmp_path / "mail_settings.py").write_text(SETTINGS + "DEBUG = False\n")
    path = os.pathsep.join([str(tmp_path), str(ROOT)])
    environment = {**os.environ, "PYTHONPATH": path, "DJANGO_SETTINGS_MODULE": "mail_settings"}
    addresses = {each: f"127.0.0.1:{free_port()}" for each in ("ingress", "admin", "bind")}
    command = [sys.executable, "-m", "django", "perdure", "--processes=1", *options]
    command += [f"--{name}-address={value}" for name, value in addresses.items()]

    def limits() -> list[int]:
        with urlopen(f"http://{addresses['admin']}/perdure/workers", timeout=60) as response:
            workers = json.load(response)["workers"]
        return [each["concurrency"] for each in workers if "concurrency" in each]

    with subprocess.Popen(
        command, env=environment, cwd=tmp_path, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            assert process.stderr is not None
            assert any("DjangoTask" in line for line in process.stderr)  # a worker has connected
            assert wait_for(limits, bool) == [limit]
        finally:
            process.kill()
