# Three nodes in three "sites" on one machine, for testing. They form their cluster by themselves. Put the
# vendor's vendor.public.pem into this folder, and run:
#
#   docker compose up --detach
#   docker compose run --rm operator cloud enroll --wait 1m --url URL CODE
#
# Engines connect to localhost, ports 7400, 7410 and 7420, with the files in this folder:
#
#   docker compose cp east-1:/etc/leasehold/engine .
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
  depends_on:
    engine-certificate: { condition: service_completed_successfully }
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
    LEASEHOLD_CA: /etc/leasehold/ca.pem
    LEASEHOLD_ENGINE_CERT: /etc/leasehold/engine/engine.pem
    LEASEHOLD_ENGINE_KEY: /etc/leasehold/engine/engine-key.pem
  # This checks only that the node answers. /readyz shows whether engines can use it. Don't restart a node that waits
  # for a majority.
  healthcheck:
    test: ["CMD", "/usr/bin/leasehold", "health"]
    interval: 10s
    timeout: 5s
    retries: 3
    start_period: 20s

# Nodes see only parts of the volume `secrets`, because authority.secret can make administrators. They see a
# replaced file only after `docker compose restart`.
x-files:
  - &cluster-secret
    type: volume
    source: secrets
    target: /etc/leasehold/cluster.secret
    read_only: true
    volume: { subpath: cluster.secret, nocopy: true }
  - &ca
    type: volume
    source: secrets
    target: /etc/leasehold/ca.pem
    read_only: true
    volume: { subpath: ca.pem, nocopy: true }
  - &engine
    type: volume
    source: secrets
    target: /etc/leasehold/engine
    read_only: true
    volume: { subpath: engine, nocopy: true }
  - &vendor-key
    type: bind
    source: ./vendor.public.pem
    target: /etc/leasehold/vendor.public.pem
    read_only: true
    # If the file is missing, Docker says so instead of creating a folder.
    bind: { create_host_path: false }

services:
  east-1:
    <<: *node
    hostname: east-1.example
    networks: { sites: { aliases: [east-1.example] } }
    ports: ["127.0.0.1:7400:7400"]
    volumes:
      - ./nodes/east-1.toml:/etc/leasehold/node.toml:ro
      - east-1:/var/lib/leasehold
      - *cluster-secret
      - *ca
      - *engine
      - *vendor-key

  west-1:
    <<: *node
    hostname: west-1.example
    networks: { sites: { aliases: [west-1.example] } }
    ports: ["127.0.0.1:7410:7400"]
    volumes:
      - ./nodes/west-1.toml:/etc/leasehold/node.toml:ro
      - west-1:/var/lib/leasehold
      - *cluster-secret
      - *ca
      - *engine
      - *vendor-key

  central-1:
    <<: *node
    hostname: central-1.example
    networks: { sites: { aliases: [central-1.example] } }
    ports: ["127.0.0.1:7420:7400"]
    volumes:
      - ./nodes/central-1.toml:/etc/leasehold/node.toml:ro
      - central-1:/var/lib/leasehold
      - *cluster-secret
      - *ca
      - *engine
      - *vendor-key

  # Makes the cluster's secrets at the first start. A new volume takes its owner from the image's folder.
  secrets:
    <<: *program
    network_mode: none
    volumes: ["secrets:/etc/leasehold/certs"]
    command: [certs, secret, --out=/etc/leasehold/certs]

  engine-certificate:
    <<: *program
    depends_on:
      secrets: { condition: service_completed_successfully }
    network_mode: none
    volumes: ["secrets:/etc/leasehold/certs"]
    command:
      - certs
      - issue
      - engine=engine
      - --authority=/etc/leasehold/certs/authority.secret
      - --out=/etc/leasehold/certs/engine

  # `docker compose run --rm operator status` runs a command of the operator.
  operator:
    <<: *program
    profiles: [tools]
    depends_on:
      operator-certificate: { condition: service_completed_successfully }
    networks: [sites]
    environment:
      LEASEHOLD_ADMIN: east-1.example:7401,west-1.example:7401,central-1.example:7401
      LEASEHOLD_ENGINES: east-1.example:7400,west-1.example:7400,central-1.example:7400
      LEASEHOLD_CA: /etc/leasehold/certs/operator/ca.pem
      LEASEHOLD_CERT: /etc/leasehold/certs/operator/operator.pem
      LEASEHOLD_KEY: /etc/leasehold/certs/operator/operator-key.pem
      LEASEHOLD_ENGINE_CERT: /etc/leasehold/certs/operator/operator.pem
      LEASEHOLD_ENGINE_KEY: /etc/leasehold/certs/operator/operator-key.pem
    volumes:
      - secrets:/etc/leasehold/certs:ro
      # For files that a command reads, such as an entitlement.
      - .:/files:ro
    working_dir: /files
    command: [status]

  # Runs before each command of the operator, whose certificate therefore never expires.
  operator-certificate:
    <<: *program
    profiles: [tools]
    depends_on:
      secrets: { condition: service_completed_successfully }
    network_mode: none
    volumes: ["secrets:/etc/leasehold/certs"]
    command:
      - certs
      - issue
      - admin=operator
      - --authority=/etc/leasehold/certs/authority.secret
      - --out=/etc/leasehold/certs/operator
      - --replace

networks:
  sites:

# Keep the names of the nodes' volumes: under other names, an existing cluster would start empty.
volumes:
  secrets:
  east-1:
  west-1:
  central-1:
