# nginx's WebDAV and SQLite, neither of which syncs before it answers. nginx logs each request.
services:
  dav:
    image: localhost/nginx:1
    init: true
    restart: unless-stopped
    ports: ["8080:80", "7000:7000"]
    volumes: [files:/data, ./nginx.conf:/nginx.conf:ro]

volumes:
  files:
