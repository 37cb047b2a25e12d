from common_settings import *

INSTALLED_APPS = ["pgactivity", "pglock"]
