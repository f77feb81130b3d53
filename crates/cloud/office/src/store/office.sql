-- The audit trail, and the queue of the event command. `due_at` is NULL once the event is delivered.
CREATE TABLE events (
    number INTEGER PRIMARY KEY,
    key TEXT NOT NULL UNIQUE,
    happened_at BIGINT NOT NULL,
    actor TEXT NOT NULL,
    kind TEXT NOT NULL,
    is_notice BIGINT NOT NULL,
    installation BIGINT REFERENCES installations (id),
    summary TEXT NOT NULL,
    details TEXT NOT NULL,
    occurrences BIGINT NOT NULL,
    due_at BIGINT
);
CREATE INDEX events_by_installation ON events (installation, number);
CREATE INDEX events_to_deliver ON events (due_at, number) WHERE due_at IS NOT NULL;

-- Rows are only added. `document` is the statement, and `billed` the sum of all statements up to it, both as JSON.
CREATE TABLE statements (
    month TEXT PRIMARY KEY,
    closed_at BIGINT NOT NULL,
    row_count BIGINT NOT NULL,
    unreported_count BIGINT NOT NULL,
    billed TEXT NOT NULL,
    document TEXT NOT NULL
);
CREATE INDEX days_by_day ON days (cluster, day);

-- The highest version is active.
CREATE TABLE key_sets (
    version BIGINT PRIMARY KEY,
    envelope TEXT NOT NULL
);

ALTER TABLE clusters ADD COLUMN key_version BIGINT NOT NULL DEFAULT 0;

-- The versions of speech engines that a cluster has reported lately.
CREATE TABLE engine_versions (
    cluster TEXT NOT NULL REFERENCES clusters (id),
    version TEXT NOT NULL,
    last_at BIGINT NOT NULL,
    PRIMARY KEY (cluster, version)
);

-- `made_at` is NULL for codes from before this migration.
ALTER TABLE codes ADD COLUMN made_at BIGINT;
ALTER TABLE codes ADD COLUMN is_spare BIGINT NOT NULL DEFAULT 0;
ALTER TABLE codes ADD COLUMN is_void BIGINT NOT NULL DEFAULT 0;
CREATE INDEX codes_by_installation ON codes (installation);

-- The installation's reference in the vendor's former licensing system.
ALTER TABLE installations ADD COLUMN legacy TEXT;
-- The newest entitlements that have left this database, in a reply and as a file, and the days without contact that the
-- cluster has at least.
ALTER TABLE installations ADD COLUMN sent_serial BIGINT NOT NULL DEFAULT 0;
ALTER TABLE installations ADD COLUMN exported_serial BIGINT NOT NULL DEFAULT 0;
ALTER TABLE installations ADD COLUMN sent_contact_days BIGINT NOT NULL DEFAULT 60;
UPDATE installations SET sent_serial = serial, sent_contact_days = contact_days;

-- The digest of all that the installation has after the order. It is NULL for orders from before this migration.
ALTER TABLE orders ADD COLUMN terms_digest TEXT;
CREATE INDEX orders_by_installation ON orders (installation, serial);
CREATE INDEX clusters_by_installation ON clusters (installation);
