# Caddy is the only project with ports. The others join its network.
services:
  caddy:
    image: localhost/caddy:1
    restart: unless-stopped
    ports: ["443:443", "3000:3000"]
    networks: [proxy]
    volumes: [certificates:/data, ./Caddyfile:/etc/caddy/Caddyfile:ro]

networks:
  proxy: { name: proxy }

volumes:
  certificates:
