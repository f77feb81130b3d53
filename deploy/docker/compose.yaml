# Three nodes in three "sites" on one machine, for testing a cluster. docs/install.md has the
# commands. In production each site has its own machines, keys and authority.
name: leasehold

x-program: &program
  # deploy/docker/build makes this image. No registry has it.
  image: ${LEASEHOLD_IMAGE:-leasehold:local}
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *program
  # Docker also starts the node after a reboot. The container of a removed node stays up, and its health check says why.
  restart: unless-stopped
  # Before the node ends, it gives up its lease and hands over leadership. It limits this to 20 s.
  stop_grace_period: 30s
  ulimits:
    # Each engine process needs one connection, which is an open file.
    nofile: 65536
    # A core file would contain the keys that authenticate receipts.
    core: 0
  # For `leasehold health`, which connects to 127.0.0.1:7400 like an engine, because a node has no administrator's key.
  environment:
    LEASEHOLD_CA: /etc/leasehold/certs/ca.pem
  # This checks only that the node answers. /readyz shows whether engines can use it. Don't restart a node that waits
  # for a majority.
  healthcheck:
    test: ["CMD", "/usr/bin/leasehold", "health"]
    interval: 10s
    timeout: 5s
    retries: 3
    start_period: 20s

services:
  east-1:
    <<: *node
    hostname: east-1.example
    networks: { sites: { aliases: [east-1.example] } }
    ports: ["127.0.0.1:7400:7400"]
    volumes:
      - ./nodes/east-1.toml:/etc/leasehold/node.toml:ro
      - type: volume
        source: certificates
        target: /etc/leasehold/certs
        read_only: true
        volume: { subpath: east-1 }
      - east-1:/var/lib/leasehold

  west-1:
    <<: *node
    hostname: west-1.example
    networks: { sites: { aliases: [west-1.example] } }
    ports: ["127.0.0.1:7410:7400"]
    volumes:
      - ./nodes/west-1.toml:/etc/leasehold/node.toml:ro
      - type: volume
        source: certificates
        target: /etc/leasehold/certs
        read_only: true
        volume: { subpath: west-1 }
      - west-1:/var/lib/leasehold

  central-1:
    <<: *node
    hostname: central-1.example
    networks: { sites: { aliases: [central-1.example] } }
    ports: ["127.0.0.1:7420:7400"]
    volumes:
      - ./nodes/central-1.toml:/etc/leasehold/node.toml:ro
      - type: volume
        source: certificates
        target: /etc/leasehold/certs
        read_only: true
        volume: { subpath: central-1 }
      - central-1:/var/lib/leasehold

  # `docker compose run --rm certificates` makes a folder with certificates for each node and for the operator. Each
  # container sees only its own folder.
  certificates:
    <<: *program
    profiles: [tools]
    network_mode: none
    volumes: ["certificates:/etc/leasehold/certs"]
    command:
      - certs
      - dev
      - --separate
      - --out=/etc/leasehold/certs
      - --node=east-1
      - --node=west-1
      - --node=central-1
      - --host=east-1.example
      - --host=west-1.example
      - --host=central-1.example

  # `docker compose run --rm operator status` runs a command of the operator.
  operator:
    <<: *program
    profiles: [tools]
    networks: [sites]
    environment:
      LEASEHOLD_ADMIN: east-1.example:7401
      LEASEHOLD_CA: /etc/leasehold/certs/ca.pem
      LEASEHOLD_CERT: /etc/leasehold/certs/admin.pem
      LEASEHOLD_KEY: /etc/leasehold/certs/admin-key.pem
    volumes:
      - type: volume
        source: certificates
        target: /etc/leasehold/certs
        read_only: true
        volume: { subpath: admin }
      # For files that a command reads, such as the vendor's key.
      - .:/files:ro
    working_dir: /files
    command: [status]

networks:
  sites:

volumes:
  certificates:
  east-1:
  west-1:
  central-1:
