x-database-url: &database-url
  DATABASE_URL: postgresql://postgres:${DB_PASSWORD:?set it in .env}@db/postgres

# The rules for `stack deploy --branch`, which gives a pull request its own site with a masked copy of the data.
x-branches:
  domain: ${PREVIEW_DOMAIN:-preview.internal}
  route: public
  data:
    data:
      mask: >-
        psql --username=postgres --set=ON_ERROR_STOP=1
        --command="UPDATE guests SET name = 'Guest ' || id"
        --command="ALTER ROLE postgres PASSWORD '$$POSTGRES_PASSWORD'"

services:
  web:
    build: .
    environment: *database-url
    x-routes: ["${DOMAIN:?set it in .env}"]
    depends_on:
      migrate:
        condition: service_completed_successfully

  migrate:
    build: .
    command: [python3, migrate.py]
    environment: *database-url
    depends_on:
      db:
        condition: service_healthy

  db:
    image: postgres:15
    # Recycling and zeroing WAL files is slow on btrfs, which a volume with a second copy uses.
    command: postgres -c wal_recycle=off -c wal_init_zero=off
    environment:
      POSTGRES_PASSWORD: ${DB_PASSWORD}
    volumes:
      - data:/var/lib/postgresql/data
    healthcheck:
      # Connect over TCP, because the temporary server of the first start listens only on a socket.
      test: [CMD, pg_isready, --host=127.0.0.1]
      interval: 10s
      start_period: 5m

volumes:
  data:
    driver_opts:
      size: 1G
      copies: "2"
