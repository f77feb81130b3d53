-- Adds 9,999 installations like the first one. Each has used four features on every day of 2025. The days are stored in the
-- sequence in which reports bring them. Each hundredth cluster is silent.
PRAGMA journal_mode = OFF;
PRAGMA cache_size = -3000000;
BEGIN;
CREATE TEMP TABLE n AS
    WITH RECURSIVE n(i) AS (SELECT 2 UNION ALL SELECT i + 1 FROM n WHERE i < 10000)
    SELECT i, lower(hex(randomblob(16))) AS cluster, lower(hex(randomblob(8))) AS series,
        unixepoch() - (i % 100 = 0) * 20 * 86400 AS last_at FROM n;
CREATE TEMP TABLE features AS SELECT column1 AS feature FROM (VALUES ('asr.tier1'), ('asr.tier2'), ('cpa'), ('tts.emma'));
CREATE TEMP TABLE year AS SELECT date('2025-01-01', (i - 2) || ' days') AS day FROM n WHERE i < 367;

INSERT INTO customers (id, name, contact) SELECT i, 'Customer ' || i, 'operations@customer-' || i || '.example' FROM n;
INSERT INTO installations (id, customer, name, cluster, serial, sent_serial, issued, contact_days)
    SELECT i, i, 'main', cluster, 1, 1, '2025-01-01', 60 FROM n;
INSERT INTO sets SELECT i, name, terms FROM n, sets;
INSERT INTO sold_features SELECT feature, i FROM n, features;
INSERT INTO orders (installation, reference, changes, placed_at, serial) SELECT i, 'PO-' || i, changes, placed_at, 1 FROM n, orders;
INSERT INTO events (key, happened_at, actor, kind, is_notice, installation, summary, details, occurrences)
    SELECT key || i, happened_at, actor, kind, is_notice, i, summary, details, 1 FROM n, events;
INSERT INTO clusters
    SELECT cluster, i, 0, (SELECT public_key FROM clusters), (SELECT next_key FROM clusters), series, last_at,
        'http', 1, '0.3.0', 0, 1 FROM n;
INSERT INTO series SELECT cluster, series, 365, last_at, 0 FROM n;
INSERT INTO backup_use SELECT cluster, 'standby', 2, 1, 600 FROM n;
INSERT INTO usage SELECT cluster, series, feature, 'production', 365 * i, 0, 0 FROM n, features;
INSERT INTO days SELECT cluster, series, day, feature, 'production', i, 0, 0 FROM year CROSS JOIN n CROSS JOIN features;
INSERT INTO months SELECT month, cluster, series, feature, 'production', i * days, 0, 0
    FROM (SELECT substr(day, 1, 7) AS month, count(*) AS days FROM year GROUP BY 1) CROSS JOIN n CROSS JOIN features;
COMMIT;
PRAGMA journal_mode = WAL;
