# Radicale has no health check, and no port but the one that its image exposes.
services:
  radicale:
    image: ${REGISTRY}/radicale
    restart: unless-stopped
    networks: [proxy]
    volumes: [collections:/data, ./settings:/etc/radicale:ro]

networks:
  proxy: { external: true }

volumes:
  collections:
