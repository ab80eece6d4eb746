-- The tables of spool format 4, as releases 7ddb9be and 0e37ac4c wrote them.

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
    block             INTEGER,
    inline            BLOB
) STRICT;

CREATE TABLE body (
    id    INTEGER PRIMARY KEY,
    bytes BLOB NOT NULL
) STRICT;

CREATE TABLE link (
    id           INTEGER PRIMARY KEY,
    name         TEXT NOT NULL UNIQUE,
    queue        TEXT NOT NULL,
    confirmed_ms INTEGER,
    declared     INTEGER NOT NULL,
    patterns     TEXT,
    hold_ms      INTEGER,
    inherited    INTEGER
) STRICT;

CREATE TABLE delivery (
    link         INTEGER NOT NULL,
    state        INTEGER NOT NULL,
    batch        INTEGER NOT NULL,
    reason       TEXT,
    confirmed_ms INTEGER,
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

CREATE TABLE loss (
    id                INTEGER PRIMARY KEY,
    link              INTEGER NOT NULL,
    reason            TEXT NOT NULL,
    began_ms          INTEGER NOT NULL,
    ended_ms          INTEGER NOT NULL,
    batches           INTEGER NOT NULL,
    lines             INTEGER NOT NULL,
    accepted_first_ms INTEGER NOT NULL,
    accepted_last_ms  INTEGER NOT NULL
) STRICT;

CREATE TABLE outage (
    link       TEXT NOT NULL,
    began_ms   INTEGER NOT NULL,
    ended_ms   INTEGER,
    drained_ms INTEGER,
    state      TEXT NOT NULL,
    error      TEXT,
    waited     INTEGER NOT NULL,
    PRIMARY KEY (link, began_ms)
) STRICT, WITHOUT ROWID;

CREATE TABLE seen (
    epoch        BLOB    NOT NULL,
    record       TEXT    NOT NULL,
    first        INTEGER NOT NULL,
    last         INTEGER NOT NULL,
    bits         BLOB    NOT NULL,
    checksum     INTEGER NOT NULL,
    grown        INTEGER NOT NULL,
    source       TEXT    NOT NULL,
    first_ms     INTEGER,
    last_ms      INTEGER,
    forgotten_ms INTEGER,
    PRIMARY KEY (epoch, record, first)
) STRICT, WITHOUT ROWID;

CREATE TABLE lost (
    epoch BLOB    NOT NULL,
    seq   INTEGER NOT NULL,
    PRIMARY KEY (epoch, seq)
) STRICT, WITHOUT ROWID;

CREATE TABLE reject (
    id     INTEGER PRIMARY KEY,
    at_ms  INTEGER NOT NULL,
    input  TEXT NOT NULL,
    sender TEXT NOT NULL,
    reason TEXT NOT NULL,
    line   BLOB NOT NULL
) STRICT;

CREATE TABLE salvage (
    file       TEXT NOT NULL UNIQUE,
    last       INTEGER NOT NULL,
    epoch      BLOB NOT NULL,
    after      INTEGER NOT NULL DEFAULT 0,
    batches    INTEGER NOT NULL DEFAULT 0,
    lines      INTEGER NOT NULL DEFAULT 0,
    unreadable INTEGER NOT NULL DEFAULT 0,
    lost       INTEGER NOT NULL DEFAULT 0,
    first_ms   INTEGER,
    last_ms    INTEGER
) STRICT;

CREATE TABLE owner (
    mark       BLOB NOT NULL,
    node       TEXT NOT NULL,
    clock_jump INTEGER NOT NULL
) STRICT;
INSERT INTO owner VALUES (x'b7f04be16c1d4f5e9a31d8c7025fe6a9', '', 0);

CREATE TABLE content (
    epoch   BLOB    NOT NULL,
    chunk   INTEGER NOT NULL,
    grown   INTEGER NOT NULL,
    entries BLOB    NOT NULL,
    PRIMARY KEY (epoch, chunk)
) STRICT, WITHOUT ROWID;

CREATE TABLE forgotten (
    origin   TEXT PRIMARY KEY,
    until_ms INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

CREATE TABLE segment (
    id       INTEGER PRIMARY KEY,
    last     INTEGER NOT NULL,
    checksum INTEGER NOT NULL,
    bytes    BLOB    NOT NULL
) STRICT;
