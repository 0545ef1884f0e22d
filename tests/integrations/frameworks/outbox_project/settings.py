"""Settings of the project. The test chooses its database and its server."""

import json
import os

SECRET_KEY = "only for tests"
USE_TZ = True
INSTALLED_APPS = ["perdure.django", "tests.integrations.frameworks.outbox_project"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": os.environ["TEST_HOST"],
        "NAME": "postgres",
        "USER": "test",
        "PASSWORD": "not asked for",
    }
}
TASKS = {
    "default": {
        "BACKEND": "perdure.django.Backend",
        "OPTIONS": {"outbox": True, **json.loads(os.environ["TEST_OPTIONS"])},
    }
}
