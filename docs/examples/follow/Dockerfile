FROM debian:13-slim
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates docker-cli docker-compose git
COPY shoal /usr/bin/
