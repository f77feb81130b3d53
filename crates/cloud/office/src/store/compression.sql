-- 1: `body` and `reply` are compressed, in the zlib format.
ALTER TABLE reports ADD COLUMN is_compressed BIGINT NOT NULL DEFAULT 0;
CREATE INDEX reports_to_compress ON reports (received_at) WHERE is_compressed = 0;
