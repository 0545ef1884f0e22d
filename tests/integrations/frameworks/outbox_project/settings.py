"""Settings of the project. The test chooses its database and its server."""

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
        "OPTIONS": {
            "outbox": True,
            "url": os.environ["TEST_INGRESS"],
            "admin_url": os.environ["TEST_ADMIN"],
        },
    }
}
