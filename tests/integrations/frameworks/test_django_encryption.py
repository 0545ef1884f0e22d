"""Django's tasks with the ``codec`` option."""

import os
from pathlib import Path

import msgspec
import pytest
from django.conf import settings
from django.test import override_settings
from tests.integrations.frameworks import django_app as tasks
from tests.integrations.frameworks.task_results import finish
from tests.support.planted_text import read_unpacked

from perdure import AesGcmCodec, App, Embedded
from perdure.django.backend import _make_entry
from perdure.django.execution import DjangoTask
from perdure.django.outbox import DjangoOutbox
from perdure.django.payloads import find_payloads

CODEC = AesGcmCodec({"key": os.urandom(32)})


@pytest.mark.slow
def test_arguments_results_and_errors_are_encrypted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tasks, "codec", CODEC, raising=False)
    options = {"codec": f"{tasks.__name__}.codec", "tries": 2}
    backend, secret = {**settings.TASKS["default"], "OPTIONS": options}, os.urandom(8).hex()
    with override_settings(TASKS={"default": backend}):
        app = App(DjangoTask, DjangoOutbox, codec=find_payloads())
    engine = Embedded(tmp_path, app, ingress="127.0.0.1:0", admin="127.0.0.1:0")
    with engine as client:
        options |= {"url": engine.ingress_url, "admin_url": engine.admin_url}
        with override_settings(TASKS={"default": backend}):
            echoed, failed = finish(tasks.echo.enqueue(secret)), finish(tasks.fail.enqueue(secret))
            # The server passes on an outbox row's JSON as it is.
            entry = msgspec.json.encode(_make_entry(tasks.echo, [secret], {}))
            row = find_payloads().encode_json(entry, "task")
            client.request(
                "POST", "/DjangoOutbox/row/run", row, {"content-type": "application/json"}
            )
    assert echoed.args == [secret] and secret in str(echoed.return_value)
    assert [secret in each.traceback for each in failed.errors] == [True, True]
    stored = b"".join(read_unpacked(each) for each in tmp_path.rglob("*") if each.is_file())
    assert b"django_app.echo" in stored and secret.encode() not in stored
