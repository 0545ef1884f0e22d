"""Settings with "real" data in the working directory, and databases from the environment."""

import json
import os

SECRET_KEY = "only for tests"
USE_TZ = True
INSTALLED_APPS = ["perdure.django", "shop"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
DATABASES = json.loads(os.environ["SHOP_DATABASES"])
TASKS = {
    "default": {"BACKEND": "perdure.django.Backend", "OPTIONS": {"url": os.environ["SHOP_URL"]}}
}
EMAIL_BACKEND = "django.core.mail.backends.filebased.EmailBackend"
EMAIL_FILE_PATH = MEDIA_ROOT = "real-files"
GREETING = "real"
