from common_settings import *

INSTALLED_APPS = ["procrastinate.contrib.django"]
