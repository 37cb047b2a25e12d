# All programs of txstore share this image, and a container's command selects one (docs/how-to/docker.md). tests/support/image.py
# executes this file without Docker, so use only the instructions that it supports.
FROM debian:bookworm-slim AS base
RUN apt-get update && \
    apt-get install -y --no-install-recommends python3 && \
    rm -rf /var/lib/apt/lists/*

FROM base AS build
RUN apt-get update && \
    apt-get install -y --no-install-recommends python3-venv
WORKDIR /opt/txstore
COPY requirements.txt ./
# The runtime requirements are those above the heading "Compiling the nodes".
RUN python3 -m venv .venv && \
    sed '/^# Compiling the nodes/,$d' requirements.txt >product.txt && \
    .venv/bin/python -m pip install --no-cache-dir --disable-pip-version-check -r product.txt && \
    .venv/bin/python -m pip uninstall -y pip setuptools

# The nodes are compiled in a separate stage, so that the compiler stays out of the image.
FROM build AS compiled
RUN apt-get install -y --no-install-recommends gcc python3-dev
RUN sed '/^# Tests and checks/,$d' requirements.txt >compiling.txt && \
    .venv/bin/python -m ensurepip && \
    .venv/bin/python -m pip install --no-cache-dir --no-compile --disable-pip-version-check -r compiling.txt
COPY nodes nodes
COPY txstore txstore
RUN .venv/bin/python -m nodes.compile

FROM base AS txstore
# The data volumes inherit the owner of this directory.
RUN useradd --system --uid 10001 --user-group --no-create-home --shell /usr/sbin/nologin txstore && \
    install -d -o txstore -g txstore -m 0700 /var/lib/txstore /var/lib/txstore-django
WORKDIR /opt/txstore
COPY --from=build /opt/txstore/.venv .venv
COPY manage.py LICENSE ./
COPY nodes nodes
COPY --from=compiled /opt/txstore/build build
COPY monitoring monitoring
COPY txstore txstore
COPY templates templates
COPY docs docs
# compose.yaml makes the root file system read-only, so bytecode cannot be written later.
RUN .venv/bin/python -m compileall -q -j 0 nodes build monitoring txstore .venv/lib
ENV PATH=/opt/txstore/.venv/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    PYTHONUNBUFFERED=1 \
    DJANGO_SETTINGS_MODULE=txstore.settings \
    TXSTORE_HOME=/var/lib/txstore \
    TXSTORE_SECRETS=/run/secrets
USER txstore
STOPSIGNAL SIGTERM
CMD ["python", "-m", "nodes", "serve"]
