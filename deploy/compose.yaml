# Three nodes and a SIPp caller. Build the image with `deploy/package.sh`, then run in this directory:
#   docker compose up -d
#   docker compose run -d --name calls sipp      # 50 calls to n1; their INFO and BYE go to n2
#   docker compose kill n1                       # within 20 seconds, while n1 owns the calls
#   docker wait calls                            # prints 0 if all calls survived
# Endpoints must reach a node at the address that it advertises, so all containers use the host's
# network, each with its own ports.
services:
  # Creates the keys and certificates at the first start. Each node gets only its own private key,
  # and none gets that of the CA.
  pki:
    image: callring
    user: "0:0"
    network_mode: host
    volumes: ["pki:/pki", "n1:/nodes/n1", "n2:/nodes/n2", "n3:/nodes/n3"]
    entrypoint: ["/bin/sh", "-ec"]
    command:
      - |
        if [ ! -e /pki/made ]; then
          callring pki init --dir /pki/new --cluster compose
          for name in n1 n2 n3; do callring pki issue --dir /pki/new --name $$name; done
          mv /pki/new/* /pki/
          touch /pki/made
        fi
        cd /pki
        for name in n1 n2 n3; do
          [ ! -e /nodes/$$name/$$name.key ] || continue
          cp ca.pem cluster.key $$name.pem $$name.key /nodes/$$name/
          chown -R 50600:50600 /nodes/$$name
        done

  n1: &node
    image: callring
    network_mode: host
    volumes: ["n1:/pki"]
    depends_on: {pki: {condition: service_completed_successfully}}
    stop_grace_period: 330s
    environment: &environment
      CALLRING_NAME: n1
      CALLRING_SIP: udp://127.0.0.1:5071
      CALLRING_CLUSTER_LISTEN: 127.0.0.1:7071
      CALLRING_ADMIN_LISTEN: 127.0.0.1:8071
      CALLRING_SEED: 127.0.0.1:7071,127.0.0.1:7072,127.0.0.1:7073
      CALLRING_PKI: /pki
  n2:
    <<: *node
    volumes: ["n2:/pki"]
    environment:
      <<: *environment
      CALLRING_NAME: n2
      CALLRING_SIP: udp://127.0.0.1:5072
      CALLRING_CLUSTER_LISTEN: 127.0.0.1:7072
      CALLRING_ADMIN_LISTEN: 127.0.0.1:8072
  n3:
    <<: *node
    volumes: ["n3:/pki"]
    environment:
      <<: *environment
      CALLRING_NAME: n3
      CALLRING_SIP: udp://127.0.0.1:5073
      CALLRING_CLUSTER_LISTEN: 127.0.0.1:7073
      CALLRING_ADMIN_LISTEN: 127.0.0.1:8073

  # The caller. `docker compose up` does not start it.
  sipp:
    profiles: [calls]
    build: {context: ., dockerfile: sipp.Dockerfile, network: host}
    network_mode: host
    command: >-
      127.0.0.1:5071 -sf /failover.xml -key other 5072 -i 127.0.0.1 -p 5090 -aa -m 50 -r 50 -nostdin
      -trace_err -error_file /dev/stderr

volumes:
  pki:
  n1:
  n2:
  n3:
