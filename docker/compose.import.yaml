# Starts the PostgreSQL in which earlier versions kept Django's tables, so that `prepare` imports them.
# Add this file for the first start after the upgrade: see docs/how-to/upgrading.md.
services:
  prepare:
    environment:
      DATABASE_URL_FILE: /run/secrets/database-url
    secrets: [database-url]
    depends_on:
      postgres: {condition: service_healthy}

  postgres:
    image: postgres:15-bookworm
    stop_signal: SIGINT
    networks: [front]
    volumes: ["postgres-data:/var/lib/postgresql/data"]
    healthcheck:
      test: [CMD, pg_isready, --quiet, --host=postgres, --username=txstore, --dbname=txstore]
      interval: 2s
      start_period: 60s

volumes:
  postgres-data: {}

secrets:
  database-url: {file: secrets/database-url}
