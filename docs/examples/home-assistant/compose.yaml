# Home Assistant with its own address on the LAN. The manual's recipes have the command.
services:
  home:
    image: ghcr.io/home-assistant/home-assistant:stable
    restart: unless-stopped
    network_mode: host
    volumes:
      - config:/config

volumes:
  config:
