"""Does what a new user does beside `make up`, with nothing but what that has installed (fresh_root.sh)."""

import importlib.util
import re
import subprocess
from pathlib import Path

PROJECT = r"""
export PATH="$PWD/.venv/bin:$PWD/.venv/postgres/bin:$PATH" PGPASSWORD=$(cat var/admin-password)
export PGHOST=127.0.0.1 PGPORT=5433 PGUSER=admin
psql -v ON_ERROR_STOP=1 txstore -c 'CREATE EXTENSION pgcrypto' -c "SELECT digest('a', 'sha1')"
cd "$(mktemp -d)"
django-admin startproject shop .
echo 'DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "txstore"}}' >>shop/settings.py
python manage.py migrate
"""


def main() -> None:
    assert not any(map(importlib.util.find_spec, ("pytest", "playwright", "ruff"))), "test tools are installed"
    steps = re.findall(r"```sh\n([^`]*psql[^`]*)```\n\n```\n([^`]*)```", Path("README.md").read_text())
    assert len(steps) == 2, "the tour has changed"
    commands, outputs = zip(*steps, strict=True)
    printed = subprocess.check_output(["sh", "-ec", "".join(commands)], text=True)
    assert printed.split() == "".join(outputs).split(), printed
    subprocess.run(["sh", "-ec", PROJECT], check=True)


if __name__ == "__main__":
    main()
