# The only project with a port. It defines the network and the volume that the others use.
services:
  web:
    image: localhost/nginx:1
    init: true
    restart: unless-stopped
    ports: ["8080:80"]
    networks: [front]
    volumes: [notices:/notices, ./nginx.conf:/nginx.conf:ro, /var/run/docker.sock:/docker.sock:ro]

networks:
  front: { name: front }

volumes:
  notices:
