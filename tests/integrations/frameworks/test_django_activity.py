"""The web UI's counts tell Django's tasks apart, although they share one handler."""

import json
from typing import Any
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest
from django.conf import settings
from django.test import override_settings
from tests.integrations.frameworks import django_app as tasks
from tests.integrations.frameworks.task_results import finish

from perdure.django.handlers import app
from perdure.embed.engine import Embedded

pytestmark = pytest.mark.slow


def test_failures_are_counted_by_task_and_exception_class() -> None:
    engine = Embedded(None, app, ingress="127.0.0.1:0", admin="127.0.0.1:0")

    def get(path: str, **query: str) -> Any:
        with urlopen(f"{engine.admin_url}/perdure/{path}?{urlencode(query)}") as response:
            return json.load(response)

    with engine:
        urls = {"url": engine.ingress_url, "admin_url": engine.admin_url, "tries": 1}
        with override_settings(TASKS={"default": {**settings.TASKS["default"], "OPTIONS": urls}}):
            finish(tasks.fail.enqueue("anna is unknown"))
            finish(tasks.fail.enqueue("ben is unknown"))
            finish(tasks.count_tries.enqueue(5))
            finish(tasks.add.enqueue(1))
        expected = {tasks.fail.module_path: 2, tasks.count_tries.module_path: 1}
        groups = get("overview/failed")["groups"]
        assert {each["task"]: each["count"] for each in groups} == expected
        for group in groups:
            assert len(get("invocations", **group["filter"])["invocations"]) == group["count"]
        rows = get("overview/handlers", service="DjangoTask")["handlers"]
        assert {each["task"]: each["counts"]["failed"] for each in rows} == expected
        assert len(get("invocations", service="DjangoTask", order="newest")["invocations"]) == 4
