-- The spool schema, version 7. Batch content is stored in `body` or `segment`, which keeps the rows of `batch` narrow
-- and fast to scan. Only a few small bodies are stored inline.
--
-- A schema change needs a new version and a step in `migration.rs`. Add new tables at the end, so that existing tables
-- keep their root pages. Comments are stripped before the schema is stored or compared.

CREATE TABLE queue (
    id   INTEGER PRIMARY KEY,
    name TEXT NOT NULL UNIQUE
) STRICT;

-- One row per epoch of a node. Sequence numbers are unique within an identity, so the same identity and seq always
-- refer to the same content.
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
    stored_bytes      INTEGER NOT NULL, -- the size of its body, or its share of its segment
    encoding          INTEGER NOT NULL, -- 0 plain, 1 zstd, 2 a chunk of a remote write request
    checksum          INTEGER NOT NULL, -- CRC32C of the body as stored; 0 without a body
    accepted_first_ms INTEGER NOT NULL,
    accepted_last_ms  INTEGER NOT NULL,
    timestamp_min     INTEGER NOT NULL, -- the range of the lines' own timestamps, in seconds
    timestamp_max     INTEGER NOT NULL,
    hops              TEXT,             -- the comma-separated nodes that it passed through
    part_of           TEXT,             -- its ORIGIN:EPOCH:SEQ before it was split or replayed
    block             INTEGER,          -- the block that stores its content, if it is compacted
    inline            BLOB              -- its body, if stored here instead of in `body` to save page writes
) STRICT;

CREATE TABLE body (
    id    INTEGER PRIMARY KEY,
    bytes BLOB NOT NULL
) STRICT;

CREATE TABLE link (
    id           INTEGER PRIMARY KEY,
    name         TEXT NOT NULL UNIQUE,
    queue        TEXT NOT NULL, -- the queue that it carries: queue.name
    confirmed_ms INTEGER,       -- the next hop's latest confirmation, accurate to three seconds
    declared     INTEGER NOT NULL, -- 1 if the link was in the topology at the last startup
    patterns     TEXT,          -- the link's `match` at the last startup; NULL if unknown
    hold_ms      INTEGER,       -- the retention time of its held batches; NULL if unknown
    inherited    INTEGER,       -- 1 if `hold_ms` was inherited from a link that this link replaced
    purged_ms    INTEGER        -- the latest delivery that can no longer be replayed; NULL if there is none
) STRICT;

-- The state of each undelivered or held batch, per link. A batch is deleted once it has no row here.
CREATE TABLE delivery (
    link         INTEGER NOT NULL,
    state        INTEGER NOT NULL, -- see `BatchDeliveryState`: 0 queued, 1 set aside, 2 held, 3 unacknowledged
    batch        INTEGER NOT NULL,
    reason       TEXT,             -- why it is set aside
    confirmed_ms INTEGER,          -- the latest receipt or end-to-end acknowledgement, to about a second
    sent_ms      INTEGER,          -- the first receipt, if that is not `confirmed_ms`
    run          INTEGER,          -- run.id and send sequence number of the message, until a reader acknowledges it
    number       INTEGER,
    resends      INTEGER,          -- how often the broker has lost it
    requeued_ms  INTEGER,          -- when any replay last queued it
    replayed_ms  INTEGER,          -- when `spool replay` last queued it
    copy_of      INTEGER,          -- the first batch from which a replay has copied its lines
    matched      TEXT,             -- the space-separated patterns whose lines a replay has copied from it
    PRIMARY KEY (link, state, batch)
) STRICT, WITHOUT ROWID;

-- Counters per link, origin and account (`reason`). Link 0 stands for the node itself: the metrics that it accepted,
-- or lost before accepting them.
CREATE TABLE tally (
    link    INTEGER NOT NULL,
    origin  TEXT NOT NULL,
    reason  TEXT NOT NULL,
    batches INTEGER NOT NULL,
    lines   INTEGER NOT NULL,
    bytes   INTEGER NOT NULL,
    PRIMARY KEY (link, origin, reason)
) STRICT, WITHOUT ROWID;

-- The loss list. Consecutive drops with the same link and reason share a row. Link 0 stands for metrics that were
-- lost before the node accepted them.
CREATE TABLE loss (
    id                INTEGER PRIMARY KEY,
    link              INTEGER NOT NULL, -- link.id
    reason            TEXT NOT NULL,
    began_ms          INTEGER NOT NULL, -- the time range in which the metrics were dropped
    ended_ms          INTEGER NOT NULL,
    batches           INTEGER NOT NULL,
    lines             INTEGER NOT NULL,
    accepted_first_ms INTEGER NOT NULL,
    accepted_last_ms  INTEGER NOT NULL
) STRICT;

-- The outage list: the periods in which a link delivered nothing or lagged, or in which producers were rejected.
CREATE TABLE outage (
    link       TEXT NOT NULL,    -- link.name, or the name of a link that consumes metrics
    began_ms   INTEGER NOT NULL,
    ended_ms   INTEGER,          -- NULL while the outage lasts
    drained_ms INTEGER,          -- when the backlog from the outage finished draining
    state      TEXT NOT NULL,    -- the link's last state, such as `down`, `stalled` or `refused`
    error      TEXT,
    waited     INTEGER NOT NULL, -- the peak backlog, in lines
    PRIMARY KEY (link, began_ms)
) STRICT, WITHOUT ROWID;

-- Sequence number records, for deduplication and `packetboat audit`. Batches from other nodes are recorded under:
--
--   ORIGIN                         normally
--   via NODE                       if the topology does not route their origin through the sending node
--   again ORIGIN, again via NODE   if they have passed through this node before
--
-- See `tables/seen/record.rs` for the other records, such as the outcome of each batch.
--
-- A row stores either the sequence numbers of one chunk, or a range of complete chunks. The last four columns
-- describe the whole epoch, and the epoch's newest row has their current values.
CREATE TABLE seen (
    epoch        BLOB    NOT NULL,
    record       TEXT    NOT NULL,
    first        INTEGER NOT NULL, -- the first chunk. Chunk 1 covers sequence numbers 1 to 4096
    last         INTEGER NOT NULL, -- the last chunk
    bits         BLOB    NOT NULL, -- 512 bytes: a bitmap; shorter: range boundaries; empty: all numbers
    checksum     INTEGER NOT NULL, -- CRC32C of `first`, `last` and `bits`. A row with a mismatch is ignored
    grown        INTEGER NOT NULL, -- an update counter: higher if the row was updated more recently
    source       TEXT    NOT NULL, -- the origin, or `via NODE`
    first_ms     INTEGER,          -- the time range in which the received and confirmed batches were accepted
    last_ms      INTEGER,
    forgotten_ms INTEGER,          -- forgotten.until_ms when the first row of the epoch was written
    PRIMARY KEY (epoch, record, first)
) STRICT, WITHOUT ROWID;

-- Batches that were lost to corruption. They are exempt from deduplication, so that a resend is accepted.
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

-- Corrupt files whose batches are being copied into this file. Batches up to the id `after` are done, and `last` is
-- an upper bound on the ids. A batch with an unreadable identity gets a new one, derived from `epoch`. The copied
-- lines were accepted between `first_ms` and `last_ms`.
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

-- The node that owns the file. `mark` is a magic number that identifies a spool even if its first page is corrupt.
CREATE TABLE owner (
    mark       BLOB NOT NULL,
    node       TEXT NOT NULL,
    clock_jump INTEGER NOT NULL -- the last batch before a clock jump. Times up to this batch may be wrong
) STRICT;
INSERT INTO owner VALUES (x'b7f04be16c1d4f5e9a31d8c7025fe6a9', '', 0);

-- The content checksums of batches that were received from other nodes, for deduplication.
CREATE TABLE content (
    epoch   BLOB    NOT NULL,
    chunk   INTEGER NOT NULL, -- seq / 64
    grown   INTEGER NOT NULL, -- the total bytes ever added to the table, as of the row's last update
    entries BLOB    NOT NULL, -- per batch: the lowest byte of its seq, and the CRC32C of its lines
    PRIMARY KEY (epoch, chunk)
) STRICT, WITHOUT ROWID;

-- The origins for which whole epochs were evicted from `seen`. The empty name stands for all origins.
CREATE TABLE forgotten (
    origin   TEXT PRIMARY KEY,
    until_ms INTEGER NOT NULL -- the latest acceptance time of a batch in the evicted epochs
) STRICT, WITHOUT ROWID;

-- The content of compacted batches: see `block.rs`. A block is identified by the id of its first batch, and is
-- deleted with the last batch that refers to it.
CREATE TABLE segment (
    id       INTEGER PRIMARY KEY, -- 1024 * block + the segment's index within the block
    last     INTEGER NOT NULL,    -- its last batch
    checksum INTEGER NOT NULL,    -- also covers the block's earlier segments
    bytes    BLOB    NOT NULL
) STRICT;

-- One row per lane of each run (link start) that expects end-to-end acknowledgements.
CREATE TABLE run (
    id          INTEGER PRIMARY KEY,
    epoch       BLOB,
    lane        INTEGER,
    destination INTEGER -- unused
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

-- The points in open aggregation buckets: see `tables/fragments.rs`.
CREATE TABLE bucket (
    id     INTEGER PRIMARY KEY,
    header BLOB,
    body   BLOB
) STRICT;
