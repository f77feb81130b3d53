-- A database with a row here is out of service. `move_id` is the same in the source and the target of a move.
CREATE TABLE fences (
    reason TEXT PRIMARY KEY,
    move_id TEXT NOT NULL
);
