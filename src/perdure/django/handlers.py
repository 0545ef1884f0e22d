"""Sets up Django and builds the ``App`` that ``manage.py perdure`` serves.

The app contains the services that run Django tasks, plus any handlers declared in the ``tasks``
modules of installed apps.
"""

import asyncio
from functools import partial

import django
from django.conf import settings
from django.db import connections
from django.utils.module_loading import autodiscover_modules

from perdure.django.testing import check_worker

django.setup()
check_worker()
autodiscover_modules("tasks")
# Close connections that were opened during import. This thread will only run the event loop.
if asyncio._get_running_loop() is None:
    for _connection in connections.all(initialized_only=True):
        if not _connection.in_atomic_block:
            _connection.close()

from perdure.core.limits import DJANGO_CONCURRENCY_MAX  # noqa: E402
from perdure.django.backend import find_outboxes  # noqa: E402 - the settings come first
from perdure.django.message_outbox import DjangoMessage  # noqa: E402
from perdure.django.outbox import DjangoOutbox  # noqa: E402
from perdure.django.outbox_watch import watch_outboxes  # noqa: E402
from perdure.django.payloads import find_payloads  # noqa: E402
from perdure.django.program import load_task_services  # noqa: E402
from perdure.django.queues import SHARED_GROUP, find_shared_services  # noqa: E402
from perdure.sdk.api.handlers import declared  # noqa: E402
from perdure.sdk.serving.app import App  # noqa: E402

_outbox = [DjangoOutbox, DjangoMessage] if find_outboxes() else []
app = App(*load_task_services(), *_outbox, *declared, codec=find_payloads())
# The top-level package, so that mysite.settings.web and mysite.settings.worker are one project.
app.project = (settings.SETTINGS_MODULE or "").partition(".")[0]
app.service_groups[SHARED_GROUP] = find_shared_services(app.services)
app.has_blocking_requests = True  # `enqueue` and `get_result`
app._on_serve = partial(watch_outboxes, {backend.database for backend in find_outboxes()})
if app.slots.total.size is None:
    app.slots.total.size = DJANGO_CONCURRENCY_MAX // 4  # `perdure up` starts up to four processes
