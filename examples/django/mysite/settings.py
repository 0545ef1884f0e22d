"""Development settings. Set PGDATABASE to use PostgreSQL instead of SQLite."""

import os
from pathlib import Path

BASE_DIR = Path(__file__).resolve().parent.parent

DEBUG = True
SECRET_KEY = "not for production"
ROOT_URLCONF = "mysite.urls"
TIME_ZONE = "UTC"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["perdure.django", "documents"]

USE_POSTGRES = "PGDATABASE" in os.environ
if USE_POSTGRES:
    DATABASES = {
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": os.environ["PGDATABASE"],
            "HOST": os.environ.get("PGHOST", ""),
            "PORT": os.environ.get("PGPORT", ""),
            "USER": os.environ.get("PGUSER", ""),
            "PASSWORD": os.environ.get("PGPASSWORD", ""),
        }
    }
else:
    DATABASES = {
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": BASE_DIR / "documents.db",
            # Concurrent writers wait for each other instead of failing with "database is locked".
            "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 20},
        }
    }

PERDURE_INGRESS_URL = os.environ.get("PERDURE_INGRESS_URL", "http://localhost:8080")
PERDURE_ADMIN_URL = os.environ.get("PERDURE_ADMIN_URL", "http://localhost:9070")
TASKS = {
    "default": {
        "BACKEND": "perdure.django.Backend",
        "OPTIONS": {
            "url": PERDURE_INGRESS_URL,
            "admin_url": PERDURE_ADMIN_URL,
            "outbox": USE_POSTGRES,
        },
    }
}
