-- Usage by license set: the highest numbers that were reported. `first_day` begins a month for work, and is the day
-- itself for burst use. It is empty if it is not known.
CREATE TABLE set_usage (
    cluster TEXT NOT NULL REFERENCES clusters (id),
    name TEXT NOT NULL,
    kind TEXT NOT NULL,
    feature TEXT NOT NULL,
    first_day TEXT NOT NULL,
    series TEXT NOT NULL,
    recognitions BIGINT NOT NULL,
    syntheses BIGINT NOT NULL,
    cpa_results BIGINT NOT NULL,
    burst_seconds BIGINT NOT NULL,
    burst_peak BIGINT NOT NULL,
    PRIMARY KEY (cluster, name, kind, feature, first_day, series)
);

-- Like `billed`, by license set.
ALTER TABLE statements ADD COLUMN billed_by_set TEXT NOT NULL DEFAULT '{}';
