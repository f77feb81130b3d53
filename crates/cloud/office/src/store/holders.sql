-- Nodes that have held units with an unlimited autonomy: the highest values that were reported.
CREATE TABLE holders (
    cluster TEXT NOT NULL REFERENCES clusters (id),
    -- As text, because a node's number may exceed a BIGINT.
    node TEXT NOT NULL,
    silent_seconds BIGINT NOT NULL,
    is_gone BIGINT NOT NULL,
    PRIMARY KEY (cluster, node)
);
