-- The sums of `days` by month, so that a statement need not read each day. A day with an absurd count is left out,
-- because an overflow would fail the query.
CREATE TABLE months (
    month TEXT NOT NULL,
    cluster TEXT NOT NULL REFERENCES clusters (id),
    series TEXT NOT NULL,
    feature TEXT NOT NULL,
    kind TEXT NOT NULL,
    recognitions BIGINT NOT NULL,
    syntheses BIGINT NOT NULL,
    cpa_results BIGINT NOT NULL,
    PRIMARY KEY (month, cluster, series, feature, kind)
);

INSERT INTO months
SELECT substr(day, 1, 7), cluster, series, feature, kind, sum(recognitions), sum(syntheses), sum(cpa_results)
FROM days WHERE day > '' AND recognitions < 1e15 AND syntheses < 1e15 AND cpa_results < 1e15
GROUP BY 1, 2, 3, 4, 5;
