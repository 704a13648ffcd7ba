services:
  web:
    image: ${REGISTRY}/page
    init: true
    container_name: blog
    labels: { proxy.route: /blog }
    env_file: blog.env
    networks: [proxy]
    volumes: [./posts:/data, ./theme:/data/theme:ro, notices:/data/notices]

networks:
  proxy: { name: front, external: true }

volumes:
  notices: { name: proxy_notices, external: true }
