# The image of a node. `deploy/package.sh` builds it from the packaged binary.
# Run it with the host's network, so that endpoints and other nodes reach its advertised addresses.
FROM docker.io/library/debian:12-slim
# The node verifies HTTPS URLs and TLS trunks against these CA certificates, and lame encodes
# recordings as MP3.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates lame \
    && rm -rf /var/lib/apt/lists/*
COPY callring /usr/bin/callring
# The node's user needs no admin token on loopback, so no other program on the host may have its ID.
USER 50600:50600
ENTRYPOINT ["/usr/bin/callring"]
CMD ["node"]
