"""A project of Django with the apps that each new one has."""

import dj_database_url
from django.conf import settings
from django.core.management import execute_from_command_line

settings.configure(
    DATABASES={"default": dj_database_url.config()},
    INSTALLED_APPS=[f"django.contrib.{app}" for app in ["auth", "contenttypes", "sessions"]],
)

if __name__ == "__main__":
    execute_from_command_line()
