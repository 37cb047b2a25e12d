"""pgAdmin imports these settings. They make it a desktop application whose files are in the step's folder."""

import os

SERVER_MODE = False
DATA_DIR = os.getcwd()
DEFAULT_SERVER_PORT = int(os.environ["PGADMIN_PORT"])
MASTER_PASSWORD_REQUIRED = False
USE_OS_SECRET_STORAGE = False
UPGRADE_CHECK_ENABLED = False
