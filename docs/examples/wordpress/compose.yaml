name: blog

services:
  wordpress:
    image: wordpress:apache
    environment:
      WORDPRESS_DB_HOST: db
      WORDPRESS_DB_NAME: wordpress
      WORDPRESS_DB_USER: wordpress
      WORDPRESS_DB_PASSWORD_FILE: /run/secrets/password
    secrets: [password]
    volumes: ["files:/var/www/html"]
    depends_on: [db]
    x-shoal: { domain: "${DOMAIN}:80" }
    labels: { shoal.probe.ready: "tcp://:80" }

  db:
    image: mariadb:10.11
    environment:
      MARIADB_DATABASE: wordpress
      MARIADB_USER: wordpress
      MARIADB_PASSWORD_FILE: /run/secrets/password
      MARIADB_RANDOM_ROOT_PASSWORD: "1"
    secrets: [password]
    volumes: ["data:/var/lib/mysql"]
    labels:
      shoal.probe.ready: exec:MYSQL_PWD=$$(cat /run/secrets/password) mariadb -h 127.0.0.1 -u wordpress -e 'select 1'
    stop_grace_period: 2m

secrets:
  password: { environment: DB_PASSWORD }

volumes:
  files:
  data:
