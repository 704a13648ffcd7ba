# Webdis, an HTTP interface to Redis, with its database in another container. The web server logs its clients' addresses.
services:
  db:
    image: ${REGISTRY}/redis:1
    restart: unless-stopped
    volumes:
      - database:/data
      - ./redis:/etc/redis:ro

  api:
    image: ${REGISTRY}/webdis:${WEBDIS_TAG}
    depends_on: [db]
    ports:
      - "7379:7379"
    volumes:
      - ./webdis.json:/etc/webdis.json:ro
    stop_grace_period: 2s
    healthcheck:
      test: [CMD, wget, -qO-, "http://127.0.0.1:7379/PING"]
      interval: 30s
      retries: 2

  site:
    image: localhost/httpd:1
    init: true
    ports:
      - "${SITE_PORT}:80"
      - "8081:81"
    volumes:
      - ./site:/data
    secrets: [token]

volumes:
  database:

secrets:
  token:
    environment: TOKEN
