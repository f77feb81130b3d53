-- The staff who may use the pages. `csrf_token` is for forms that come through the identity proxy.
CREATE TABLE people (
    name TEXT PRIMARY KEY,
    role TEXT NOT NULL,
    csrf_token TEXT NOT NULL,
    added_at BIGINT NOT NULL
);

-- One-time links and sessions, by their digests alone.
CREATE TABLE sign_ins (
    digest TEXT PRIMARY KEY,
    kind TEXT NOT NULL,
    person TEXT NOT NULL REFERENCES people (name),
    expires_at BIGINT NOT NULL
);

-- For the lists of what needs attention.
CREATE INDEX sets_by_end ON sets ((json(terms) ->> 'contract_end'), installation);
CREATE INDEX events_by_kind ON events (kind, happened_at);
