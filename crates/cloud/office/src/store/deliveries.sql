-- When an installation's cluster got an entitlement, and with it all earlier orders. 0: before this was recorded.
CREATE TABLE deliveries (
    installation BIGINT NOT NULL REFERENCES installations (id),
    serial BIGINT NOT NULL,
    delivered_at BIGINT NOT NULL,
    PRIMARY KEY (installation, serial)
);

INSERT INTO deliveries SELECT id, sent_serial, 0 FROM installations WHERE sent_serial > 0;
