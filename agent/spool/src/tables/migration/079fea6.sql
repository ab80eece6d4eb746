-- Version 1 of the tables, as the release 079fea6 writes them. This file never changes.

CREATE TABLE queue (
    id   INTEGER PRIMARY KEY,
    name TEXT NOT NULL UNIQUE
) STRICT;

CREATE TABLE identity (
    id     INTEGER PRIMARY KEY,
    origin TEXT NOT NULL,
    epoch  BLOB NOT NULL,
    UNIQUE (origin, epoch)
) STRICT;

CREATE TABLE batch (
    id                INTEGER PRIMARY KEY,
    queue             INTEGER NOT NULL,
    identity          INTEGER NOT NULL,
    seq               INTEGER NOT NULL,
    lines             INTEGER NOT NULL,
    raw_bytes         INTEGER NOT NULL,
    stored_bytes      INTEGER NOT NULL,
    encoding          INTEGER NOT NULL,
    checksum          INTEGER NOT NULL,
    accepted_first_ms INTEGER NOT NULL,
    accepted_last_ms  INTEGER NOT NULL,
    timestamp_min     INTEGER NOT NULL,
    timestamp_max     INTEGER NOT NULL,
    hops              TEXT,
    part_of           TEXT,
    confirmed_at      INTEGER
) STRICT;

CREATE TABLE body (
    id    INTEGER PRIMARY KEY,
    bytes BLOB NOT NULL
) STRICT;

CREATE TABLE link (
    id   INTEGER PRIMARY KEY,
    name TEXT NOT NULL UNIQUE
) STRICT;

CREATE TABLE delivery (
    link   INTEGER NOT NULL,
    state  INTEGER NOT NULL,
    batch  INTEGER NOT NULL,
    reason TEXT,
    PRIMARY KEY (link, state, batch)
) STRICT, WITHOUT ROWID;

CREATE TABLE tally (
    link    INTEGER NOT NULL,
    origin  TEXT NOT NULL,
    reason  TEXT NOT NULL,
    batches INTEGER NOT NULL,
    lines   INTEGER NOT NULL,
    bytes   INTEGER NOT NULL,
    PRIMARY KEY (link, origin, reason)
) STRICT, WITHOUT ROWID;

CREATE TABLE seen (
    identity INTEGER NOT NULL,
    first    INTEGER NOT NULL,
    last     INTEGER NOT NULL,
    PRIMARY KEY (identity, first)
) STRICT, WITHOUT ROWID;

CREATE TABLE reject (
    id     INTEGER PRIMARY KEY,
    at_ms  INTEGER NOT NULL,
    input  TEXT NOT NULL,
    sender TEXT NOT NULL,
    reason TEXT NOT NULL,
    line   BLOB NOT NULL
) STRICT;
