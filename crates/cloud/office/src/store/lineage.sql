-- One row, about times at which this database went back.
CREATE TABLE lineage (
    -- PostgreSQL's system id and timeline, as last seen. Empty: not known.
    timeline TEXT NOT NULL,
    -- Lost customers, installations and events may have had numbers up to this.
    number_floor BIGINT NOT NULL
);

-- The sets and the days without contact before the order, as JSON.
ALTER TABLE orders ADD COLUMN terms_before TEXT;

-- The statements up to `last_month` were closed while the installation belonged to this customer.
CREATE TABLE former_owners (
    installation BIGINT NOT NULL REFERENCES installations (id),
    last_month TEXT NOT NULL,
    customer BIGINT NOT NULL REFERENCES customers (id),
    PRIMARY KEY (installation, last_month)
);

CREATE INDEX events_of_failovers ON events (happened_at) WHERE kind = 'database_failed_over';
