# Nextcloud with PostgreSQL. The manual's recipes have the command. First, in a copy of this directory:
#
#   echo "DB_PASSWORD=$(openssl rand -hex 16)" > .env
#   echo "DOMAIN=cloud.example.org" >> .env
x-database: &database
  POSTGRES_DB: nextcloud
  POSTGRES_USER: nextcloud
  POSTGRES_PASSWORD: ${DB_PASSWORD:?set it in .env}

services:
  web:
    image: nextcloud:stable-apache
    restart: unless-stopped
    depends_on: [db]
    environment:
      <<: *database
      POSTGRES_HOST: db
      NEXTCLOUD_TRUSTED_DOMAINS: ${DOMAIN:?set it in .env}
    ports:
      - "8082:80"
    volumes:
      - files:/var/www/html

  db:
    image: postgres:17-alpine
    restart: unless-stopped
    environment: *database
    volumes:
      - database:/var/lib/postgresql/data

volumes:
  files:
  database:
