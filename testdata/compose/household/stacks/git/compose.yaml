# The times suit an emulated guest, in which a check takes seconds.
x-timing: &timing
  interval: 1m
  timeout: 1m
  retries: 5
  start_period: 15m
  start_interval: 30s

services:
  gitea:
    image: localhost/gitea:1
    restart: unless-stopped
    stop_grace_period: 2m
    depends_on:
      db:
        condition: service_healthy
    networks: [default, proxy]
    volumes: [repositories:/data]
    healthcheck:
      <<: *timing
      test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:3000/api/healthz"]

  db:
    image: localhost/postgres:1
    restart: unless-stopped
    stop_grace_period: 2m
    volumes: [database:/data]
    healthcheck:
      <<: *timing
      test: [CMD, pg_isready, -h, 127.0.0.1, -U, gitea, -d, postgres, -t, "50"]

networks:
  proxy: { external: true }

volumes:
  repositories:
  database:
