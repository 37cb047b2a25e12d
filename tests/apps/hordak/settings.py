from example_project.settings import *
from common_settings import *
