# An MQTT broker, with its settings in bind-mounted files. In a copy of this directory:
#
#   mosquitto_passwd -c passwords alice    # from the package mosquitto
#   sudo chown 1883:1883 passwords         # the image's user
#   sudo snapctl service create mqtt --compose compose.yaml --memory 512M
#
# After a change to either file, run `sudo snapctl service update mqtt --compose compose.yaml`.
services:
  broker:
    image: eclipse-mosquitto:2
    restart: unless-stopped
    ports:
      - "1883:1883"
    volumes:
      - ./mosquitto.conf:/mosquitto/config/mosquitto.conf:ro
      - messages:/mosquitto/data
    secrets: [passwords]

volumes:
  messages:

secrets:
  passwords:
    file: ./passwords
