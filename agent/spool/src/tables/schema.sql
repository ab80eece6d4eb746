-- The tables of a spool's file, version 5. The rows of `batch` are narrow. The bytes of a batch are in
-- `body` or in `segment`, so that counting never reads them. Only a few small ones are in their row.
-- A change needs a new version and a step in `migration.rs`. A new table goes to the end.

CREATE TABLE queue (
    id   INTEGER PRIMARY KEY,
    name TEXT NOT NULL UNIQUE
) STRICT;

-- One row for each epoch of a node. Under one identity each seq is used once, so a batch with the same
-- identity and seq always has the same content.
CREATE TABLE identity (
    id     INTEGER PRIMARY KEY,
    origin TEXT NOT NULL,
    epoch  BLOB NOT NULL,
    UNIQUE (origin, epoch)
) STRICT;

CREATE TABLE batch (
    id                INTEGER PRIMARY KEY,
    queue             INTEGER NOT NULL, -- queue.id
    identity          INTEGER NOT NULL, -- identity.id
    seq               INTEGER NOT NULL,
    lines             INTEGER NOT NULL,
    raw_bytes         INTEGER NOT NULL,
    stored_bytes      INTEGER NOT NULL, -- of its body, or its share of its segment
    encoding          INTEGER NOT NULL, -- 0 plain, 1 zstd, 2 a piece of a request
    checksum          INTEGER NOT NULL, -- CRC32C of the body as stored; 0 without a body
    accepted_first_ms INTEGER NOT NULL,
    accepted_last_ms  INTEGER NOT NULL,
    timestamp_min     INTEGER NOT NULL, -- seconds, bounds of the lines' own timestamps
    timestamp_max     INTEGER NOT NULL,
    hops              TEXT,             -- names of the nodes passed before this one
    part_of           TEXT,             -- the number it had before it was split or sent again
    block             INTEGER,          -- the block that has its content, in place of a body
    inline            BLOB              -- its body, in place of a row of `body`: see `spare_pages`
) STRICT;

CREATE TABLE body (
    id    INTEGER PRIMARY KEY,
    bytes BLOB NOT NULL
) STRICT;

CREATE TABLE link (
    id           INTEGER PRIMARY KEY,
    name         TEXT NOT NULL UNIQUE,
    queue        TEXT NOT NULL, -- the queue that it carries: queue.name
    confirmed_ms INTEGER,       -- ms; the next hop's last confirmation, to three seconds
    declared     INTEGER NOT NULL, -- 1: the topology had it at the last start
    patterns     TEXT,          -- the link's `match` at the last start; NULL if unknown
    hold_ms      INTEGER,       -- how long its held batches stay; NULL if unknown
    inherited    INTEGER,       -- 1: that time is from a link that this one replaced
    purged_ms    INTEGER        -- the latest delivery that can no longer be replayed; NULL if there is none
) STRICT;

-- The batches that still have to go over a link, and those that it holds. A batch is deleted once it has no
-- row here.
CREATE TABLE delivery (
    link         INTEGER NOT NULL,
    state        INTEGER NOT NULL, -- see `DeliveryState`: 0 waiting, 1 set aside, 2 held, 3 unacknowledged
    batch        INTEGER NOT NULL,
    reason       TEXT,             -- why it is set aside
    confirmed_ms INTEGER,          -- the latest receipt or end-to-end acknowledgement, to about a second
    sent_ms      INTEGER,          -- the first receipt, if that is not `confirmed_ms`
    run          INTEGER,          -- run.id and send sequence number of the message, while it is unacknowledged
    number       INTEGER,
    resends      INTEGER,          -- how often the broker has lost it
    requeued_ms  INTEGER,          -- when any replay last queued it
    replayed_ms  INTEGER,          -- when `spool replay` last queued it
    copy_of      INTEGER,          -- the batch from which a replay with a pattern has copied its lines
    matched      TEXT,             -- the space-separated patterns whose lines a replay has copied from it
    PRIMARY KEY (link, state, batch)
) STRICT, WITHOUT ROWID;

-- Running counts. Link 0 stands for the node itself: the metrics that it accepted, or lost before that.
CREATE TABLE tally (
    link    INTEGER NOT NULL,
    origin  TEXT NOT NULL,
    reason  TEXT NOT NULL,
    batches INTEGER NOT NULL,
    lines   INTEGER NOT NULL,
    bytes   INTEGER NOT NULL,
    PRIMARY KEY (link, origin, reason)
) STRICT, WITHOUT ROWID;

-- The list of losses, with one row for each run of drops. Link 0 stands for metrics that were lost before the
-- node accepted them.
CREATE TABLE loss (
    id                INTEGER PRIMARY KEY,
    link              INTEGER NOT NULL, -- link.id
    reason            TEXT NOT NULL,
    began_ms          INTEGER NOT NULL, -- bounds of the time in which they were dropped
    ended_ms          INTEGER NOT NULL,
    batches           INTEGER NOT NULL,
    lines             INTEGER NOT NULL,
    accepted_first_ms INTEGER NOT NULL,
    accepted_last_ms  INTEGER NOT NULL
) STRICT;

-- The list of outages: when a link carried nothing.
CREATE TABLE outage (
    link       TEXT NOT NULL,    -- link.name, or the name of a link that fetches metrics
    began_ms   INTEGER NOT NULL,
    ended_ms   INTEGER,          -- NULL while it lasts
    drained_ms INTEGER,          -- when the metrics had left that waited because of it
    state      TEXT NOT NULL,    -- the last state of the link: down, stalled or refused
    error      TEXT,
    waited     INTEGER NOT NULL, -- lines, at most
    PRIMARY KEY (link, began_ms)
) STRICT, WITHOUT ROWID;

-- Records of batch numbers. A record that is the name of a node has the batches of that origin that were taken from other
-- nodes, so that no batch is taken twice. It is `via NODE` if, according to the topology, batches of that origin
-- do not come through the node that sent the batch. Batches that passed this node before have the records
-- `again ORIGIN` and `again via NODE`. The other records tell what became of the batches: see `tables/seen/record.rs`.
-- A row has the numbers of one block, or all numbers of several blocks.
-- The last four columns tell of the whole epoch. Its newest row has their present values.
CREATE TABLE seen (
    epoch        BLOB    NOT NULL,
    record       TEXT    NOT NULL,
    first        INTEGER NOT NULL, -- the first block. Block 1 has the numbers 1 to 4096
    last         INTEGER NOT NULL, -- the last block
    bits         BLOB    NOT NULL, -- 512 bytes: one bit for each number; fewer: ranges; none: all numbers
    checksum     INTEGER NOT NULL, -- CRC32C of the three columns before. A row with another one does not count
    grown        INTEGER NOT NULL, -- higher if it grew later
    source       TEXT    NOT NULL, -- the origin, or `via NODE`
    first_ms     INTEGER,          -- bounds of the time in which the taken and the confirmed batches were accepted
    last_ms      INTEGER,
    forgotten_ms INTEGER,          -- forgotten.until_ms when the first row of the epoch was written
    PRIMARY KEY (epoch, record, first)
) STRICT, WITHOUT ROWID;

-- Batches that were in a damaged part of a file. If one comes again, it is no duplicate.
CREATE TABLE lost (
    epoch BLOB    NOT NULL,
    seq   INTEGER NOT NULL,
    PRIMARY KEY (epoch, seq)
) STRICT, WITHOUT ROWID;

-- The dead letters.
CREATE TABLE reject (
    id     INTEGER PRIMARY KEY,
    at_ms  INTEGER NOT NULL,
    input  TEXT NOT NULL,
    sender TEXT NOT NULL,
    reason TEXT NOT NULL,
    line   BLOB NOT NULL
) STRICT;

-- Corrupt files whose batches are being copied into this one. Batches up to the id `after` are done. No batch
-- has a higher id than `last`. A batch whose identity cannot be read gets a new one, which is made from
-- `epoch`. The copied lines were accepted between `first_ms` and `last_ms`.
CREATE TABLE salvage (
    file       TEXT NOT NULL UNIQUE,
    last       INTEGER NOT NULL,
    epoch      BLOB NOT NULL,
    after      INTEGER NOT NULL DEFAULT 0,
    batches    INTEGER NOT NULL DEFAULT 0,
    lines      INTEGER NOT NULL DEFAULT 0,
    unreadable INTEGER NOT NULL DEFAULT 0,
    lost       INTEGER NOT NULL DEFAULT 0, -- lines, summed over all links
    first_ms   INTEGER,
    last_ms    INTEGER
) STRICT;

-- The node that owns the file. By its mark, a spool is known even if its first page is damaged.
CREATE TABLE owner (
    mark       BLOB NOT NULL,
    node       TEXT NOT NULL,
    clock_jump INTEGER NOT NULL -- the times of batches up to this one may be wrong, because the clock has jumped
) STRICT;
INSERT INTO owner VALUES (x'b7f04be16c1d4f5e9a31d8c7025fe6a9', '', 0);

-- The checksums of the lines of batches that were taken from other nodes.
CREATE TABLE content (
    epoch   BLOB    NOT NULL,
    chunk   INTEGER NOT NULL, -- seq / 64
    grown   INTEGER NOT NULL, -- the bytes that were ever added to the table when the row grew last
    entries BLOB    NOT NULL, -- for each batch the lowest byte of its seq, and the CRC32C of its lines
    PRIMARY KEY (epoch, chunk)
) STRICT, WITHOUT ROWID;

-- The origins of which `seen` has forgotten whole epochs. The empty name stands for all origins.
CREATE TABLE forgotten (
    origin   TEXT PRIMARY KEY,
    until_ms INTEGER NOT NULL -- no batch of these epochs was accepted later
) STRICT, WITHOUT ROWID;

-- The content of packed batches: see `block.rs`. A block is known by the id of its first batch. It is deleted with the
-- last batch that names it.
CREATE TABLE segment (
    id       INTEGER PRIMARY KEY, -- 1024 * block, plus the number of earlier segments in the block
    last     INTEGER NOT NULL,    -- its last batch
    checksum INTEGER NOT NULL,    -- covers the earlier segments, too
    bytes    BLOB    NOT NULL
) STRICT;

-- One row per lane of each run (link start) that expects end-to-end acknowledgements.
CREATE TABLE run (
    id          INTEGER PRIMARY KEY,
    epoch       BLOB,
    lane        INTEGER,
    destination INTEGER -- CRC32C of the broker queue's name
) STRICT;

-- Unacknowledged messages whose batches were evicted on overflow. The broker has the only copy.
CREATE TABLE evicted (
    link       INTEGER,
    batch      INTEGER, -- the first evicted batch of the message
    run        INTEGER, -- run.id
    number     INTEGER,
    lines      INTEGER,
    first_ms   INTEGER, -- when the first and the last line were accepted
    last_ms    INTEGER,
    evicted_ms INTEGER,
    PRIMARY KEY (link, batch, run, number)
) STRICT, WITHOUT ROWID;
