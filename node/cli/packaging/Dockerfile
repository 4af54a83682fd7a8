# shoal in a container, for those who run everything that way. docs/OPERATING.md says how it is started.
FROM debian:stable-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates nftables iptables \
    && rm -rf /var/lib/apt/lists/*
COPY shoal /usr/bin/shoal
ENTRYPOINT ["/usr/bin/shoal"]
CMD ["up"]
