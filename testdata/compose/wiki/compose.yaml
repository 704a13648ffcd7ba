services:
  wiki:
    image: localhost/httpd:1
    init: true
    networks: [front]
    volumes: [pages:/data]

networks:
  front: { external: true }

volumes:
  pages:
