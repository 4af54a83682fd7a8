# Runs shoal itself in a container. README.md in this directory explains how to start it.
FROM debian:stable-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates nftables iptables \
    && rm -rf /var/lib/apt/lists/*
COPY shoal shoal-simulate /usr/bin/
ENTRYPOINT ["/usr/bin/shoal"]
CMD ["up"]
