"""The settings of a minimal Django project, for both the worker and the client."""

import os

SECRET_KEY = "only for tests"
USE_TZ = True
INSTALLED_APPS = ["perdure.django", "tests.system.budgets.programs.shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
TASKS = {
    "default": {"BACKEND": "perdure.django.Backend", "OPTIONS": {"url": os.environ["INGRESS_URL"]}}
}
