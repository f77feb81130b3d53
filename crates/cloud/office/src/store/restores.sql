-- Serials between these two belong to entitlements from after the backup, which this database lacks. A cluster that
-- reports such a serial has an order that is missing here.
CREATE TABLE forgotten_serials (
    installation BIGINT NOT NULL REFERENCES installations (id),
    above BIGINT NOT NULL,
    below BIGINT NOT NULL,
    PRIMARY KEY (installation, above)
);

-- Clusters that report without being enrolled here.
CREATE TABLE strangers (
    cluster TEXT PRIMARY KEY,
    public_key TEXT NOT NULL,
    series TEXT NOT NULL,
    serial BIGINT NOT NULL,
    first_at BIGINT NOT NULL,
    last_at BIGINT NOT NULL
);

-- Times in which no License Node ran, so that no cluster could report.
CREATE TABLE absences (
    began_at BIGINT PRIMARY KEY,
    ended_at BIGINT NOT NULL
);

-- Series that are not billed, because they came from a rehearsal of a restore.
CREATE TABLE rehearsals (
    cluster TEXT NOT NULL,
    series TEXT NOT NULL,
    PRIMARY KEY (cluster, series)
);
