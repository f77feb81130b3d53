-- Whom the vendor sells to. Contact is for the call after seven days of silence.
CREATE TABLE customers (
    id INTEGER PRIMARY KEY,
    name TEXT NOT NULL UNIQUE,
    contact TEXT NOT NULL
);

-- What a customer runs as one cluster, whichever cluster that is. The serial rises with each order.
CREATE TABLE installations (
    id INTEGER PRIMARY KEY,
    customer BIGINT NOT NULL REFERENCES customers (id),
    name TEXT NOT NULL,
    cluster TEXT,
    serial BIGINT NOT NULL,
    issued TEXT NOT NULL,
    contact_days BIGINT NOT NULL,
    UNIQUE (customer, name)
);

-- What it is entitled to now.
CREATE TABLE sets (
    installation BIGINT NOT NULL REFERENCES installations (id),
    name TEXT NOT NULL,
    terms TEXT NOT NULL,
    PRIMARY KEY (installation, name)
);

-- How it came to that.
CREATE TABLE orders (
    id INTEGER PRIMARY KEY,
    installation BIGINT NOT NULL REFERENCES installations (id),
    reference TEXT NOT NULL UNIQUE,
    changes TEXT NOT NULL,
    placed_at BIGINT NOT NULL,
    serial BIGINT NOT NULL
);

-- Activation codes, by their digests alone.
CREATE TABLE codes (
    digest TEXT PRIMARY KEY,
    installation BIGINT NOT NULL REFERENCES installations (id),
    expires_at BIGINT NOT NULL,
    used_by TEXT
);

CREATE TABLE clusters (
    id TEXT PRIMARY KEY,
    installation BIGINT NOT NULL REFERENCES installations (id),
    is_retired BIGINT NOT NULL,
    public_key TEXT NOT NULL,
    next_key TEXT NOT NULL,
    series TEXT NOT NULL,
    last_contact_at BIGINT NOT NULL,
    last_via TEXT NOT NULL,
    reported_serial BIGINT NOT NULL,
    versions TEXT NOT NULL,
    -- Told of its silence, until it is heard again.
    is_silent BIGINT NOT NULL
);
CREATE INDEX clusters_by_contact ON clusters (is_retired, last_contact_at);

-- Unbroken lines of reports. Whoever goes on in one that is closed is a copy.
CREATE TABLE series (
    cluster TEXT NOT NULL REFERENCES clusters (id),
    id TEXT NOT NULL,
    last_seq BIGINT NOT NULL,
    last_at BIGINT NOT NULL,
    is_closed BIGINT NOT NULL,
    PRIMARY KEY (cluster, id)
);

-- Each report once, with what was answered.
CREATE TABLE reports (
    cluster TEXT NOT NULL REFERENCES clusters (id),
    series TEXT NOT NULL,
    seq BIGINT NOT NULL,
    digest TEXT NOT NULL,
    body BLOB NOT NULL,
    reply BLOB NOT NULL,
    received_at BIGINT NOT NULL,
    PRIMARY KEY (cluster, series, seq, digest)
);

-- The highest number that was reported of each series: never a sum of reports.
CREATE TABLE usage (
    cluster TEXT NOT NULL REFERENCES clusters (id),
    series TEXT NOT NULL,
    feature TEXT NOT NULL,
    kind TEXT NOT NULL,
    recognitions BIGINT NOT NULL,
    syntheses BIGINT NOT NULL,
    cpa_results BIGINT NOT NULL,
    PRIMARY KEY (cluster, series, feature, kind)
);

CREATE TABLE backup_use (
    cluster TEXT NOT NULL REFERENCES clusters (id),
    name TEXT NOT NULL,
    activations BIGINT NOT NULL,
    drills BIGINT NOT NULL,
    active_seconds BIGINT NOT NULL,
    PRIMARY KEY (cluster, name)
);

-- What a person should look at.
CREATE TABLE flags (
    cluster TEXT NOT NULL REFERENCES clusters (id),
    kind TEXT NOT NULL,
    first_at BIGINT NOT NULL,
    last_at BIGINT NOT NULL,
    PRIMARY KEY (cluster, kind)
);

-- Work that one instance does for all.
CREATE TABLE jobs (
    name TEXT PRIMARY KEY,
    last_run BIGINT NOT NULL
);
