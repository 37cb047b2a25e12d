# All programs of txstore share this image, and a container's command selects one (docs/how-to/install.md).
FROM docker.io/library/python:3.14-slim-bookworm AS base

# This stage keeps the compiler out of the image.
FROM base AS build
RUN apt-get update && \
    apt-get install -y --no-install-recommends gcc libc6-dev
WORKDIR /opt/txstore
COPY requirements.txt ./
RUN python3 -m venv .venv && \
    .venv/bin/python -m pip install --no-cache-dir --disable-pip-version-check -r requirements.txt
COPY manage.py ./
COPY nodes nodes
COPY txstore txstore
RUN .venv/bin/python -m nodes install-postgres && \
    .venv/bin/python -m nodes.compile && \
    .venv/bin/python -m pip uninstall -y mypy pip py-rattler setuptools

FROM base AS txstore
# The data volumes inherit the owner of this directory.
RUN useradd --system --uid 10001 --user-group --no-create-home --shell /usr/sbin/nologin txstore && \
    install -d -o txstore -g txstore -m 0700 /var/lib/txstore /var/lib/txstore-django
WORKDIR /opt/txstore
COPY --from=build /opt/txstore/.venv .venv
COPY manage.py LICENSE ./
COPY nodes nodes
COPY --from=build /opt/txstore/build build
COPY monitoring monitoring
COPY txstore txstore
COPY templates templates
COPY docs docs
# compose.yaml makes the root file system read-only, so bytecode cannot be written later.
RUN .venv/bin/python -m compileall -q -j 0 nodes build monitoring txstore .venv/lib
ENV PATH=/opt/txstore/.venv/bin:/opt/txstore/.venv/postgres/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    PYTHONUNBUFFERED=1 \
    DJANGO_SETTINGS_MODULE=txstore.settings \
    TXSTORE_HOME=/var/lib/txstore \
    TXSTORE_SECRETS=/run/secrets
USER txstore
STOPSIGNAL SIGTERM
CMD ["python", "-m", "nodes", "serve"]
