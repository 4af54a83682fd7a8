FROM debian:12-slim
RUN apt-get update && apt-get install -y --no-install-recommends gunicorn python3-flask python3-psycopg2
WORKDIR /app
COPY --chown=nobody:nogroup app.py schema.sql ./
USER nobody
