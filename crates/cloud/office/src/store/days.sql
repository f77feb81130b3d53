-- What was used on each day, of each series: the highest number that was reported. `day` is empty if the
-- day is not known.
CREATE TABLE days (
    cluster TEXT NOT NULL REFERENCES clusters (id),
    series TEXT NOT NULL,
    day TEXT NOT NULL,
    feature TEXT NOT NULL,
    kind TEXT NOT NULL,
    recognitions BIGINT NOT NULL,
    syntheses BIGINT NOT NULL,
    cpa_results BIGINT NOT NULL,
    PRIMARY KEY (cluster, series, day, feature, kind)
);
