# Gitea with PostgreSQL. In a copy of this directory:
#
#   echo "DB_PASSWORD=$(openssl rand -hex 16)" > .env
#   sudo snapctl service create git --compose compose.yaml --memory 2G
#
# Then open port 3000 of any node, and complete Gitea's installation form.
services:
  gitea:
    image: gitea/gitea:1
    restart: unless-stopped
    depends_on:
      db:
        condition: service_healthy
    environment:
      GITEA__database__DB_TYPE: postgres
      GITEA__database__HOST: db:5432
      GITEA__database__NAME: gitea
      GITEA__database__USER: gitea
      GITEA__database__PASSWD: ${DB_PASSWORD:?set it in .env}
      SSH_PORT: 2222
      SSH_LISTEN_PORT: 22
    ports:
      - "3000:3000"
      - "2222:22"
    volumes:
      - repositories:/data
    healthcheck:
      test: [CMD, curl, -fsS, "http://127.0.0.1:3000/api/healthz"]
      interval: 1m
      start_period: 5m
      start_interval: 5s

  db:
    image: postgres:17-alpine
    restart: unless-stopped
    environment:
      POSTGRES_USER: gitea
      POSTGRES_PASSWORD: ${DB_PASSWORD:?set it in .env}
    volumes:
      - database:/var/lib/postgresql/data
    healthcheck:
      test: [CMD, pg_isready, -h, 127.0.0.1, -U, gitea]
      interval: 1m
      start_period: 5m
      start_interval: 5s

volumes:
  repositories:
  database:
