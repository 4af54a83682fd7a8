name: shop

x-app: &app
  build: .
  init: true
  environment:
    PGHOST: db
    PGUSER: postgres
    PASSWORD_FILE: /run/secrets/password
  secrets: [password]
  depends_on: [db]

services:
  web:
    <<: *app
    command: gunicorn --bind 0.0.0.0:8000 --threads 8 app:app
    x-shoal: { domain: "${DOMAIN}:8000" }
    labels: { shoal.probe.ready: "http://:8000/up" }
    deploy:
      replicas: 2
      labels: { shoal.predeploy: python3 app.py migrate }

  worker:
    <<: *app
    command: python3 app.py work

  db:
    image: postgres:18-alpine
    environment: { POSTGRES_PASSWORD_FILE: /run/secrets/password }
    secrets: [password]
    volumes: ["data:/var/lib/postgresql"]
    healthcheck: { test: pg_isready -h 127.0.0.1 -U postgres, interval: 5s }
    stop_grace_period: 2m

secrets:
  password: { environment: DB_PASSWORD }

volumes:
  data:
