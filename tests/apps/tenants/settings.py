from dts_test_project.settings import *
from common_settings import *

DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"  # the package extends Django's backend
