-- The tokens of the HTTP API, by their digests alone.
CREATE TABLE tokens (
    name TEXT PRIMARY KEY,
    digest TEXT NOT NULL UNIQUE,
    role TEXT NOT NULL,
    made_at BIGINT NOT NULL,
    expires_at BIGINT
);

-- The customer's id in the vendor's CRM.
ALTER TABLE customers ADD COLUMN external_id TEXT;
CREATE UNIQUE INDEX customers_by_external_id ON customers (external_id);

-- The rest of an order's request, and its answer, for retries. An order without a `delivery` can't be retried.
ALTER TABLE orders ADD COLUMN contact_days BIGINT;
ALTER TABLE orders ADD COLUMN delivery TEXT;
ALTER TABLE orders ADD COLUMN delivery_cluster TEXT;

-- An index of the features in `sets.terms`.
CREATE TABLE sold_features (
    feature TEXT NOT NULL,
    installation BIGINT NOT NULL REFERENCES installations (id),
    PRIMARY KEY (feature, installation)
);
CREATE INDEX sold_features_by_installation ON sold_features (installation);

-- SQLite and PostgreSQL share no function that reads JSON or searches in a string. So this puts `|` before each feature's
-- name, and trims all other characters to get from one `|` to the next.
WITH RECURSIVE alphabet (of_names) AS (SELECT 'abcdefghijklmnopqrstuvwxyz0123456789._-'),
tails (installation, tail) AS (
    SELECT installation, replace(terms, '"feature":"', '|') FROM sets
    UNION ALL
    SELECT installation, ltrim(substr(tail, 2), of_names || '{}[]":,') FROM tails, alphabet WHERE tail <> ''
)
INSERT INTO sold_features (feature, installation)
SELECT DISTINCT substr(tail, 2, length(tail) - 1 - length(ltrim(substr(tail, 2), of_names))), installation
FROM tails, alphabet WHERE tail LIKE '|%';
