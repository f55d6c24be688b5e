"""The bounds of formats, protocols and budgets, in one place; what tunes a single module stands at the top of that.
Bytes, counts and seconds; relations are asserted at import."""

from __future__ import annotations

KIB = 1 << 10
MIB = 1 << 20
GIB = 1 << 30

# Names and inodes
NAME_BYTES_MAX = 255
SYMLINK_BYTES_MAX = 4095
PATH_BYTES_MAX = 4095  # that fsck names a file by: Linux takes no longer one
FILE_BYTES_MAX = (1 << 63) - 1
LINKS_MAX = 65_000
XATTR_NAME_BYTES_MAX = 255
XATTR_VALUE_BYTES_MAX = 64 * KIB
XATTRS_BYTES_MAX = 64 * KIB  # names and values of one inode together
XATTRS_TOLD_BYTES = KIB  # where they take no more in an answer, they come with the attributes

# Blocks
BLOCK_BYTES_MAX = 1 * MIB  # plaintext of a block, and the size of a file chunk
PIECE_BYTES = 64 * KIB
SUMMED_PAGE_BYTES = 4 * KIB  # a large block of raw pieces has a checksum for each so many bytes, too
BY_PAGES_BYTES_MAX = 32 * KIB  # so much is read by pages, where they have checksums; more by pieces
BLOCK_STORED_BYTES_MAX = BLOCK_BYTES_MAX + 4 * KIB  # raw pieces, the piece table and those checksums
SEGMENT_BYTES_MAX = 256 * MIB
PUT_BLOCKS_MAX = 1024
PUT_BYTES_MAX = 4 * BLOCK_STORED_BYTES_MAX
GET_RANGES_MAX = 1024
GET_BYTES_MAX = 8 * MIB  # encoded, of one reply
STORE_GROUP_BYTES_MAX = 16 * MIB  # what one fdatasync of a chunk server covers
GROUP_OPERATIONS_MAX = 1024  # likewise; each may be a seek in the catalog, and so many must not take STORE_HUNG_S
STORE_PENDING_BYTES_MAX = 64 * MIB  # puts that a chunk server holds in memory; beyond: OVERLOADED
STORE_RESERVE_BYTES = 16 * MIB  # of a disk, kept free of data so that touches and deletions work on a full one
CAPACITY_BYTES_MAX = (1 << 63) - 1  # that a store or volume tells of: some filesystems claim that much, and more
STORE_HUNG_S = 30.0  # a chunk server whose disk takes longer for one group sends no heartbeats meanwhile
STORE_OPEN_SEGMENTS_MAX = 128
STORE_SEGMENTS_MIN = 32  # a store of small capacity has smaller segments, so that compaction needs little room
SEGMENT_BYTES_MIN = 8 * MIB
SEGMENT_AHEAD_BYTES = 64 * MIB  # set aside in the active segment, where the disk has room for so many times that:
SEGMENT_AHEAD_SHARE = 32
WRITTEN_CACHED_BYTES = 128 * MIB  # of what was written last, kept in the kernel's memory; the rest when it is read
WRITTEN_STEP_BYTES = 8 * MIB
DIRECT_BYTES_MIN = 1 * MIB  # written at once: so much goes past the kernel's memory
DIRECT_STEP_BYTES = 8 * MIB
UNCONFIRMED_MAX = 16_384  # blocks in one list
LOCATE_BLOCKS_MAX = 256  # in one request: a few milliseconds of a chunk server
SUSPECTS_MAX = 256  # copies that a reader has a chunk server look at, in one request
SUSPECTS_KEPT_MAX = 4096  # of them that are missing and wait for the next heartbeats
GROUP_DIGESTS_MAX = 4096  # groups in one request
ORDERS_MAX = 256  # in one reply to a heartbeat
REPORTS_MAX = 256  # in one heartbeat
SYNC_GROUPS_MAX = 4  # that a chunk server makes complete at a time
SYNC_PAGE_BLOCKS = 1024
SYNC_WANTED_MAX = 4096  # blocks that a group is known to lack; then they are pulled before more are listed
SYNC_PULLS_MAX = 4  # under way for one group
SYNC_BATCH_BLOCKS_MAX = 256
SYNC_BATCH_BYTES = 1 * MIB  # soft: one block always travels
SYNC_BYTES_PER_S = 128 * MIB  # that a chunk server pulls from others
SYNC_CALL_S = 15.0  # and longer where calls take long or get no answer, up to
SYNC_CALL_S_MAX = 120.0
SYNC_QUICK_S = 0.1  # sources whose pulls take less are all alike
SYNC_REMEMBERED_TIMES = 20  # how a source has answered is remembered for so many times as long as that took
SYNC_PAUSE_S_MIN = 0.5  # between two rounds, doubled up to
SYNC_PAUSE_S_MAX = 30.0
SYNC_UNASKED_ROUNDS_MAX = 16  # that fail while the leader does not repeat the order: then it is given up
SCRUB_BYTES_PER_S = 8 * MIB  # a terabyte in a day and a half
SCRUB_INTERVAL_S = 86_400.0  # from the beginning of a pass to that of the next, where it takes less
RECHECK_S_MIN = 5.0  # until damaged blocks are read again; twice as long each time, up to SCRUB_INTERVAL_S
SCRUB_STEP_BYTES = 1 * MIB  # soft: one block is always whole
DROP_BATCH_BLOCKS = 512
DROP_PAUSE_S = 30.0  # until a store that could not delete, because it was full, is tried again
QUARANTINE_S = 86_400.0  # a deleted block can be brought back for as long, while there is room for it
STORE_PRESSURE = 0.8  # of its capacity in use: a store gives up quarantine, and compacts more eagerly
COMPACTION_DEAD = 0.5  # of a segment: then it is compacted
COMPACTION_DEAD_PRESSED = 0.05
COMPACTION_AGAIN_S = 300.0  # until a segment is tried again in which not all records were found
MAKE_ROOM_S = 2.0  # for so long a put that finds no room waits for the cleaner, before its sender has to try again
MAKE_ROOM_AGAIN_S = 1.0  # and after the cleaner could do nothing for one, none does for so long
COMPACTION_STEP_BYTES = 4 * MIB
COMPACTION_BYTES_PER_S = 64 * MIB
CATALOG_MAP_BYTES = 64 * GIB
CATALOG_PENDING_MAX = 65_536  # entries; then the catalog is committed
CATALOG_LAG_BYTES_MAX = 256 * MIB  # of segments that a start has to scan
CATALOG_COMMIT_S = 5.0

# Extents
INLINE_EXTENTS_MAX = 16
EXTENTS_PER_CHUNK_MIN = 96  # a chunk may have as many at least, and some have to be rewritten from then on
EXTENTS_PER_CHUNK_MAX = 224  # a writer that would leave more rewrites any chunk instead
REWRITTEN_CHUNKS_MAX = 8  # at a time, in one commit
COMMIT_EXTENTS_MAX = 4096
LOG_DATA_COMMIT_BYTES = 32 * KIB  # plaintext that a commit may bring along in the log entry
LOG_DATA_ENTRY_BYTES = 1 * MIB  # that all commits of one entry may
LOG_DATA_FLYING_BYTES = 256 * KIB  # that a mount has under way, until it has seen that its line takes more
LOG_DATA_STATE_BYTES = 64 * MIB  # of it in the state, until it is moved to chunk servers
LOG_DATA_ROW_BYTES = 256  # what a block counts there beside its bytes: so its rows are bounded too
LOG_DATA_PAGE_BYTES = 256 * KIB  # soft: of it in one answer about extents
LOG_MOVE_S = 1.0  # how often what came with log entries is moved: what is overwritten sooner never moves
LOG_MOVE_BLOCKS = 256  # in one request
LOG_MOVE_BYTES = 1 * MIB  # soft
LOG_MOVE_CALL_S = 10.0
EXTENT_PAGE_MAX = 2048
COMPACT_EXTENTS_MIN = 8  # of a chunk: then they are put together, some time after the last write
COMPACT_QUIET_S = 10.0
COMPACT_FOUND_S = 60.0  # what a reader finds is left to whoever wrote it for so long
COMPACT_BYTES_PER_S = 8 * MIB
CHUNK_EXTENTS_MAX = 256  # refused above: what a chunk may hold at all
SUBMIT_EXTENTS_MAX = 8192  # of all operations of a Submit together, so that applying it is short
ERASE_ROWS_MAX = 1024  # rows of extents that a truncate or punch removes at once; the rest is paced
ERASE_EXTENTS_MAX = 4096
SUBMIT_WORK_MAX = 65_536  # rows and extents that a Submit may touch beside its own; the rest of it is refused
PURGES_MAX = 8  # paced erasures of one file at a time

# Requests
FRAME_PARTS_MAX = PUT_BLOCKS_MAX + 2
HEADER_BYTES_MAX = 256
BODY_BYTES_MAX = 4 * MIB
MESSAGE_BYTES_MAX = 16 * MIB
SUBMIT_OPS_MAX = 1024
SUBMIT_BASES_MAX = 4 * SUBMIT_OPS_MAX  # inodes that an operation touches at most, for each
READ_QUERIES_MAX = 1024
READDIR_PAGE_MAX = 1024
READDIR_PAGE_BYTES_MAX = 512 * KIB
CHANGES_KEPT_MAX = 16_384  # of names, in all directories, that a member remembers
CHANGES_TOLD_MAX = 768  # of one directory in an answer; who has missed more reads it anew
LOOKUP_PATH_DEPTH_MAX = 256
DEADLINE_S_MAX = 300.0
REQUEST_TIMEOUT_S = 30.0
IN_FLIGHT_PER_PEER_MAX = 1024  # requests
LEADER_REQUESTS_MAX = 768  # of those, a mount's that may wait for other mounts: the rest is for what they wait for
APPLICATIONS_MAX = 64  # of those, questions that only save later requests; further ones are not asked
CREDIT_BYTES = 32 * MIB  # payload in flight to one peer

# Sessions
SESSION_LEASE_S = 10.0
SESSION_RENEW_S = 2.5
LEASE_MARGIN_S = 0.5  # how far two clocks may drift apart in the course of a lease: 5 %
MOVED_NAMES_MAX = 512  # that a mount looks through to move a tree by itself; with more the service is faster
JOURNAL_LAG_S = 0.2  # a journal that is behind by more has writers wait
JOURNAL_STILL_S = 1.0  # but not when nothing has arrived for so long: waiting would not help
STATFS_WAIT_S = 3.0  # for a journal whose data do not move; then statfs(2) answers without what is in there
GAP_TOLD_S = 60.0  # who changes something so soon after a loss is at the same work, with a deadline or two in between
GAP_THREADS_MAX = 4096  # that have changed something
THREADS_SPARED_MAX = 256  # that live, while a full table looks for one that has ended; each takes a system call
SURRENDER_S_MAX = 300.0  # to bring what was changed under exclusive leases and others want, for a mount that lives
SURRENDER_MOVING_S_MAX = 1800.0  # while its data move: three copies of DIRTY_BYTES_MAX take 9 minutes at 3 Mbit/s
RECLAIM_AFTER_S = 2.0  # to bring it to a new leader, who is told of it instead when that takes longer
GRACE_LONGER_S = 2 * RECLAIM_AFTER_S  # a new leader fences nobody for so long after it has taken something over
GRACE_REPEATED_S = 60.0  # a mount that only brings the same locks again for so long is as good as out of reach
RECALLS_BITS = 32  # of a recall's number; above them is the term
LEASES_PER_SESSION_MAX = 100_000
LEASES_USED_MAX = 95_000  # inodes that a mount remembers, whatever memory it has: the rest goes first, as unused
LEASES_UNUSED_MAX = 1000  # that it names at once
LEASES_PART_BITS = 16  # the leader keeps leases in parts, by the bits of the inode above these: one grows within 5 ms
LAPSE_WORK_MAX = 20_000  # soft: leases and recalls gone through in one ``lapse``; the leader is silent meanwhile
SESSION_EXPIRY_S = 60.0
ROOM_BYTES_MAX = 1 * GIB  # what a session may acknowledge before it is durable
ROOM_MARGIN_BYTES = 64 * MIB  # of the free space; heartbeats tell of it a little late
RESULT_WINDOW = 4096  # unacknowledged results kept for a session
JOURNAL_WINDOW_SHARE = 16  # this part of them is left to the journal
SESSIONS_MAX = 4096
INO_RANGE_MAX = 65_536
INO_UNUSED_MAX = 4 * INO_RANGE_MAX  # inode numbers that a session was given and has not used
SESSION_RESULT_BYTES_MAX = 64 * MIB  # of the results kept for a session
SESSION_TEXT_BYTES_MAX = 4096  # host, mount, version; name, address, host, rack of a chunk server
RELEASE_INOS_MAX = 4096
NOT_HELD_MAX = 4096
ORPHANS_PAGE_MAX = 4096
BEGINNINGS_MAX = 256  # leaderships by which a mount that comes back is checked; one that was away for more is believed
BATCH_ORPHANS_MAX = 8192  # soft: removals of one batch times sessions, 35 ms of the service

# Locks of files
LOCKS_PER_INODE_MAX = 4096  # held and waited for
LOCKS_WEAKENING_MAX = 128  # of those, waits for shared ranges by who has or wants exclusive ones
LOCKS_DELEGATED_MAX = 2 * LOCKS_PER_INODE_MAX  # of one session there, with all that it brings: no mount comes near it
LOCKS_PER_SESSION_MAX = 16_384  # inodes: their locks go in one entry when the session ends
LOCK_CYCLE_STEPS_MAX = 65_536  # comparisons until a search for a deadlock is given up
LOCAL_LOCKS_MAX = 128  # of an inode, held and waited for, that a mount decides about by itself: many in one Submit
LOCAL_LOCKED_FILES_MAX = 4096  # inodes with such
LOCAL_LOCKS_FEW = 8  # of an inode. All are handed over in one step when a leader changes, so no more than
LOCAL_CROWDED_FILES_MAX = 128  # inodes have more
LOCK_ALONE_ASK_S = 1.0  # a mount that may not decide about a file's locks asks again after this at the latest
LOCK_ASK_S = 2.0  # a waiter asks this often whether its turn has come, should the message have been lost
LOCK_ASKERS_MAX = 256  # waiters of a mount that do so often; more ask the less often
LOCK_REQUESTS_MAX = 16  # that a mount has under way for the locks of one file

# The state machine
DIRECTORY_DEPTH_MAX = 16_384  # directories between the root and the target of a directory's rename
RECLAIM_ROWS_MAX = 4096  # of one paced step
RECLAIM_BLOCKS_MAX = 16_384  # block names in one command of the garbage collector
INODE_CACHE_BYTES = 16 * MIB  # of inodes that a member keeps decoded
INVENTORY_ROWS_MAX = 256  # inodes or rows of extents that are looked at for one request of an auditor
INVENTORY_PLACE_BYTES_MAX = 64  # of where it goes on

# Raft
RAFT_TICK_S = 0.05
READING_S = RAFT_TICK_S / 2  # for a member's answers to reads; then ticks and sockets get their turn
APPLYING_S = RAFT_TICK_S / 2  # likewise for applying entries, of which one at least
RECEIVING_S = RAFT_TICK_S / 2  # and for a server's handlers, of which one at least
STALL_COUNTED_S = 1.0  # of each time that a member's loop stands still, so much counts for leases and sessions
RAFT_ELECTION_TICKS = 10
RAFT_HEARTBEAT_TICKS = 2
RAFT_SYNC_SLOW_S = 0.1  # members are silent while they sync. Who takes longer than this waits longer for the others:
RAFT_PATIENCE_SYNCS = 20  # by so many times the excess
RAFT_PATIENCE_S_MAX = 10.0
RAFT_TRIP_SLOW_S = 0.1  # where a message to another member and back takes longer, so do all election time-outs:
RAFT_DISTANCE_TRIPS = 3  # by so many times the excess. A packet that is lost holds up all others for two trips
RAFT_DISTANCE_S_MAX = 2.5  # the longest is twice the shortest, and must leave time for an election within a lease
RAFT_ENTRY_BYTES_MAX = BODY_BYTES_MAX + 4 * KIB
RAFT_MESSAGE_BYTES_MAX = 1 * MIB  # soft: at least one entry always travels
RAFT_INFLIGHT_MESSAGES_MAX = 256
RAFT_INFLIGHT_BYTES_MAX = 16 * MIB
RAFT_APPLY_BYTES_MAX = 256 * KIB  # soft: committed entries that are read from the log to be applied
RAFT_UNCOMMITTED_BYTES_MAX = 64 * MIB
RAFT_READS_WAITING_MAX = 65_536  # linearizable reads that one member has under way
RAFT_ENVELOPE_BYTES_MAX = 4 * MIB  # soft: one message always travels
PEER_GREET_RETRY_S = 0.2
UNAPPLIED_ENTRIES_MAX = 16  # that a follower lets collect
UNAPPLIED_BYTES_MAX = 64 * KIB
LOG_SEGMENT_BYTES = 64 * MIB
LOG_RESERVE_BYTES = 16 * MIB  # kept free so that unlink works on a full disk
LOG_TRAILING_ENTRIES = 50_000
LOG_TRAILING_BYTES = 256 * MIB  # of them, where data travels in the log
LOG_DROP_SEGMENTS = 4  # removed at a time, on the loop: ext4 takes some 30 ms for each
FREED_AT_ONCE_BYTES_MAX = 2 * LOG_SEGMENT_BYTES  # a member's larger files give their room back beside its loop
LOG_CACHE_BYTES = 16 * MIB
LOG_RECORD_BYTES = 1 * MIB  # soft: one entry is never split
LOG_BUFFER_BYTES = 1 * MIB  # written to the file, unsynced, when as many wait
LOG_ZERO_BYTES = 1 * MIB  # zeros written ahead in a segment
LOG_UNREAD_PAGES_MAX = 1024  # that a start reads around: Linux may fail 2 MiB of them for one bad sector
LOG_OPEN_FILES_MAX = 16
SNAPSHOT_CHUNK_BYTES = 1 * MIB
SNAPSHOT_BYTES_PER_S = 64 * MIB  # leaves the others their share of the network and the disk
SNAPSHOT_WAIT_S = 5.0  # a leader copies its state once it has waited so much longer for a member than it has read
SNAPSHOT_SYNC_CHUNKS = 4  # a leader syncs its copy of the state after so many, on its loop
SNAPSHOT_PAUSE_TIMES_MAX = 10  # after snapshots that failed in a row a leader waits so many times as long as one took
SNAPSHOT_PAUSE_S_MAX = 300.0  # and never longer: a member that has room again waits for as long
SNAPSHOT_LOAD_S = 600.0  # the receiver builds its state of it meanwhile
SNAPSHOT_STALL_S = 30.0  # a stream in which nothing moves for this long is given up
READ_ROUNDS_MAX = 2  # read-index rounds under way: one is asked while the answers of the one before are made
READ_ROUND_PATIENCE_S = 0.2  # a read-index round without an answer is followed by another
STATE_COMMIT_ENTRIES = 4096
STATE_COMMIT_S = 1.0
STATE_COMMIT_CHANGES = 16_384  # rows: a dirty page is 4 to 32 KiB of private memory
STATE_MAP_BYTES = 64 * GIB
STATE_MAP_BYTES_MIN = GIB  # of address space only. It grows between commits, and one must fit into half of it
STATE_MAP_BYTES_MAX = 16_384 * GIB  # a process has 128 TiB of it, and maps several states at times
STATE_LOAD_ITEMS = 10_000  # a transaction, while a snapshot is loaded
SEALED_BYTES_MAX = 256 * MIB  # of a database: a larger one is not read through at each start and end
CHECKED_ROWS_MAX = 200_000  # a database of up to so many is verified at each start
THREAD_RETRY_S = 0.05  # where the host allows no further thread
HELPER_AGAIN_S = 10.0  # until a process beside a mount is started again, at most
UTAB_WAIT_S = 2.0  # for the table of libmount to be changed
STDERR_WAIT_S = 0.25  # for a line of the log to be written; after that none is waited for until all are
STDERR_BYTES_MAX = 1 * MIB  # of lines that wait; further ones are counted and left out
NOTIFY_WAIT_S = 1.0  # for a service manager whose socket is full; then the word is left out
STARTING_TELL_S = 10.0  # a server that takes long to start says so often that it gets on
STARTING_SILENT_MAX = 6  # and may fail to so many times
BACKUP_LOOK_S = 1.0  # whether the only voter needs a new backup of its state
BACKUP_AGE_S = 24 * 3600.0
BACKUP_AGAIN_S = 60.0  # after one that failed
BACKUP_REST = 10  # times the work on one passes from its beginning to that of the next; the log grows meanwhile
BACKUP_STEP_ROWS = 512  # verified in one turn of the loop
STATE_MARGIN_BYTES = 4 * MIB  # left free on disk beyond what a commit may need

# Placement
REPLICAS_MAX = 16
WEIGHT_MAX = 1e12  # of a chunk server: times its capacity and the number of groups it must stay finite
PLACEMENT_GROUPS_MIN = 64  # powers of two: a group splits in two when the table doubles
PLACEMENT_GROUPS_MAX = 1 << 16
PLACEMENT_GROUPS_PER_SERVER = 8
EPOCH_BELIEVED_MAX = 1 << 31  # of the table or of garbage: none is skipped to that leaves few, for records have 32 bits
TABLE_ITEMS_MAX = 4096  # of one entry
TABLE_SETTLE_S = 3.0  # a new volume's first table waits this long for the servers that the configuration names
FIRST_HEARD_S = 5.0  # after an election: a chunk server that lives has found the new leader by then
SERVER_BEAT_S_MIN = 0.1  # between two heartbeats of a chunk server, whatever is configured
SERVER_SILENT_S = 10.0  # without a heartbeat a chunk server counts as not alive
NOOUT_S = 600.0  # and is given up after this, so that its groups get a substitute for good
INTRODUCED_MAX = 4096  # chunk servers whose keys came after cluster.toml
SERVERS_BYTES_MAX = BODY_BYTES_MAX // 2  # of the records of all that there ever were: they travel in one answer
SERVER_BYTES = 128  # what each counts beside its record, for what the leader tells with it
ROW_SERVERS_MAX = 32  # of a group, with all that come and go
TABLE_ROWS_MAX = 8192  # of a difference that a chunk server gets with one heartbeat; the others follow at once
TABLE_REPLY_ROWS_MAX = 512  # of one that comes with the answer to a put; who lacks more asks the metadata service
TABLE_WAIT_S = 2.0  # a delete of a newer table waits this long until the chunk server knows that too

# Healing
HEAL_DUTY_S = 0.5  # how often the leader looks at rows and reports
HEAL_ASK_S = 2.0  # how often it asks every chunk server what it holds
HEAL_CALL_S = 5.0
HEAL_DAMAGED_MAX = 1024  # damaged copies of a server that are looked up each time; any further ones count as needed
HEAL_AGAIN_ASKS = 5  # groups whose members differ are read again after so many of these, if they still do
CENSUS_BUSY_ROUNDS = 10  # of questions, about a group that never gives the same answers twice
LOSS_PAGE_BLOCKS = 512  # references that the leader looks for on chunk servers in one HEAL_DUTY_S
LOSS_REST_PER_PAGE_S = 30.0  # so long it pauses for each page of a pass that has found everything
LOSS_REST_S_MAX = 86_400.0
LOSS_TRIES = 3  # a page is taken so often for a chunk server that does not answer; then the pass goes on without it
HEAL_GROUPS_MAX = 64  # reading orders under way in the whole cluster
HEAL_GROUPS_PER_SERVER_MAX = 16
HEAL_FILL_SHARE = 0.9  # of a server's capacity: no group moves there beyond it; the rest is for writers and garbage
HEAL_CRAMPED_SHARE = 0.95  # beyond it a server gives groups to those that have room
HEAL_DRAWS_MAX = 20_000  # servers ranked for substitutes in one decision, some 3 us each; other rows wait for the next
HEAL_MOVES_MAX = 16  # groups that move for balance or a drain at the same time

# The metadata leader
METADATA_WAITING_MAX = 16_384  # requests that wait in one member
LEADER_DUTY_S = 0.5  # how often the leader looks at what is due
LEADER_IDLE_S = 30.0  # until it closes an unused connection to a chunk server, which may be gone; longer than any call
TIME_AHEAD_MAX_NS = 60 * 10**9  # of the state's time before the leader's clock; less is waited out, more is set back
LAST_ANSWERS_S = 2.0  # a member that stops waits this long for what runs, and for its successor
RECLAIM_ROWS = 64  # one entry frees so many rows, and everybody waits for it
DUTY_STEP_S = 0.05  # of the loop, for an entry of a duty: in a state that is not in memory each block is a seek
GC_INTERVAL_S = 60.0  # between rounds of the garbage collector; blocks are deleted two to three rounds after their end
GC_LOOK_S = 1.0  # how often a member notes how old the epoch is, and looks whether a round is due
GC_PAGE_BLOCKS = 4096
GC_STEP_BLOCKS = 1024  # in one entry; a follower may have to read all that the leader has in memory
GC_PAGES_PER_ROUND_MAX = 256
GC_CALL_S = 10.0
GC_DELETE_BLOCKS_MIN = 32  # in one request. Each may be a seek in the catalog, for which all writers there wait;
GC_DELETE_S = 0.5  # so there are more only while a request takes less than this
GC_COUNT_MAX = 65_536  # candidates that are counted for people
AUDIT_S = 2.0  # the leader has all members digest a slice of their state this often, while the state changes
AUDIT_IDLE_S = 10.0  # and this often while nothing else is in the log
AUDIT_REST_S = 86_400.0  # and not for this long once all of it was digested so: disks may stand still
AUDIT_ROWS = 2048  # of a slice: about a millisecond
AUDIT_ROWS_MAX = 16_384
SESSIONS_SKIPPED = 1_000_000  # where a member goes on alone: numbers that lost entries may have given to living mounts
TERMS_SKIPPED = 1_000_000
MEMBERS_SKIPPED = 100
MEMBER_ID_MAX = (1 << 63) - 1  # in cluster.toml; messages have 64 bits, and later members get higher ones
INODES_SKIPPED = 1_000_000_000
VOTERS_BEHIND_S = 10.0  # of most of those that a removal or a promotion would leave as voters
PROMOTE_LAG_MAX = 1000  # entries that a learner may lack and still become a voter
FOLLOWER_LAG_MAX = 1000  # and that a follower of a healthy cluster may: more than are ever just on their way
HEIR_UNAPPLIED_MAX = 64  # committed entries that one who is to lead may have left to apply: each may be 10 ms of work
STUCK_LEADER_S = 10.0  # a leader whose entries reach nobody for so long, although the others answer, resigns
RESIGNED_TICKS = 100  # and does not campaign for so long: its log is the longest
CUT_LOOK_S = 1.5  # in such a time a voter without a leader seeks votes once at least
CUT_LOOKS_MIN, CUT_LOOKS_MAX = 3, 400  # in a row that find it so, until one that reaches everybody asks to lead
FULL_LEADER_S = 1.0  # a leader that has had no room on its disk from the beginning has heard who has after this
FULL_LEADER_AGAIN_S = 30.0  # and tries again after this where its heir has not taken over: it takes nothing meanwhile
TRANSFER_WAIT_S = 3.0  # the answer to a transfer of leadership waits this long for it

# The mount
GROUP_BYTES_MAX = 4 * MIB  # plaintext that is encoded, put and committed together; one thread hop, one request
PACK_RUNS_MAX = 8  # small runs that share a block, which is kept and fetched as a whole while one of them is needed
PACK_BYTES_MAX = 32 * KIB
PACK_SPAN_BYTES = 32 * MIB  # of the file: who reads it in order still has the block when he comes to its last run
WINDOW_GROUPS = 7  # of one file: on their way to the chunk servers, or there and not yet committed
DIRTY_BYTES_MAX = 64 * MIB
DIRTY_RESERVE_SHARE = 0.25  # so much more for mapped pages that would be lost, because no room comes
BLOCK_CACHE_BYTES = 64 * MIB
READ_AHEAD_BLOCKS = 8
SHORT_CIRCUIT_BYTES = 12 * MIB  # to know where chunk servers of the mount's host have blocks; half of it for each of:
PLACE_BYTES = 400  # of memory for one block
PIECE_TABLE_BYTES = 2816  # and for the pieces, or the pages, of one that is read in part
SHORT_CIRCUIT_THREADS = 4
SHORT_CIRCUIT_LOOP_BYTES = 256 * KIB  # so much is read and verified without one: the hop would take longer
SHORT_CIRCUIT_READING_MAX = 16  # at a time; more are asked for
SHORT_CIRCUIT_S = 0.5  # what a disk may take; then the block is asked for, and the disk is left alone for:
SHORT_CIRCUIT_PAUSE_S = 10.0
SHORT_CIRCUIT_AGAIN_S = 300.0  # and a server whose files cannot be read for so long
SHORT_CIRCUIT_FILES_MAX = 64  # open segments of one server
SHORT_CIRCUIT_IDLE_S = 1.0  # an open segment is let go when it was removed, or not read for so long
DISK_READS_MAX = 64  # reads that are under way without a thread
DISK_RING_AGAIN_S = 10.0  # where the kernel has refused those, until it is asked again
DISK_READ_PATIENCE_S = 0.0002  # that a loop waits for one; another turn of it takes about as long
DISK_READ_SLOW_S = 0.02  # while one takes longer, a loop waits for no other one
LEASE_CACHE_BYTES = 64 * MIB  # what a mount remembers of inodes under its leases
TRAILS_SHARE = 4  # this part of that comes on top, for the order of inodes in large directories
STORED_BYTES_MAX = 64 * KIB  # of a file that is put into the kernel's pages when it is opened
KERNEL_NAMES_BYTES = 32 * MIB  # to know which names the kernel believes; it is told no more than fit
KERNEL_INODES_BYTES = 96 * MIB  # to know which inodes the kernel knows
BUFFER_BYTES_MAX = 8 * MIB  # of one buffer that is kept for the next one when it is free
BUFFERS_KEPT_BYTES = 32 * MIB  # of free memory at the end of a heap
OPEN_HANDLES_MAX = 1 << 20

# Processes
STOP_FLUSH_S = 60.0
STOP_TOGETHER_S = 0.5  # a mount that begins its end so long after a server of its host was told to stop is waited for
STOP_AFTER_MOUNTS_S = STOP_FLUSH_S - 15.0  # and for so long: the rest is left for the server's own stop
STOP_MOVING_S_MAX = SURRENDER_MOVING_S_MAX  # for a mount whose data are still on their way: a slow line or leader
SOCKET_PATH_BYTES_MAX = 107
ADDRESS_LENGTH_MAX = 255 + len(":65535")  # of HOST:PORT; no host has a longer name
REASON_BYTES_MAX = 4 * KIB  # shown of the file in which a member has left why it ended

assert BLOCK_BYTES_MAX % PIECE_BYTES == 0 and PIECE_BYTES % SUMMED_PAGE_BYTES == 0
assert BLOCK_STORED_BYTES_MAX <= PUT_BYTES_MAX <= MESSAGE_BYTES_MAX
assert BODY_BYTES_MAX + PUT_BYTES_MAX <= MESSAGE_BYTES_MAX
assert BODY_BYTES_MAX + GET_BYTES_MAX <= MESSAGE_BYTES_MAX
assert SYNC_BATCH_BYTES + BLOCK_STORED_BYTES_MAX <= GET_BYTES_MAX and SYNC_BATCH_BLOCKS_MAX <= GET_RANGES_MAX
assert SYNC_PAGE_BLOCKS <= UNCONFIRMED_MAX
assert PUT_BYTES_MAX <= STORE_GROUP_BYTES_MAX <= STORE_PENDING_BYTES_MAX
assert BLOCK_BYTES_MAX <= GROUP_BYTES_MAX <= PUT_BYTES_MAX
assert LEADER_REQUESTS_MAX + 2 * APPLICATIONS_MAX < IN_FLIGHT_PER_PEER_MAX  # some were given up, and count there
assert 2 * (BATCH_ORPHANS_MAX + SESSIONS_MAX) < SUBMIT_WORK_MAX  # a batch that is nearly full takes one more unit
assert SESSION_RENEW_S * 2 < SESSION_LEASE_S < SESSION_EXPIRY_S
assert RAFT_HEARTBEAT_TICKS < RAFT_ELECTION_TICKS
assert RAFT_ENTRY_BYTES_MAX > BODY_BYTES_MAX
assert CREDIT_BYTES >= MESSAGE_BYTES_MAX
assert WINDOW_GROUPS * PUT_BYTES_MAX <= CREDIT_BYTES  # so a stream keeps the disk busy and never waits for credit
assert RAFT_ENVELOPE_BYTES_MAX + RAFT_ENTRY_BYTES_MAX + RAFT_MESSAGE_BYTES_MAX <= MESSAGE_BYTES_MAX

# Connections
RECONNECT_GRACE_S = 1.0  # a request waits this long for a connection, then the peer counts as down
INTRODUCTION_GRACE_S = 5.0  # and this long where somebody is there and has not answered the hello yet
RECONNECT_MIN_S = 0.025
RECONNECT_MAX_S = 0.1  # a dead peer costs ten attempts a second; it is back within one of them
NAME_AGAIN_S = 2.0  # while nobody answers at a host's name: how often it is looked up
REFUSED_RETRY_S = 1.0  # after a refusal (key, cluster, version): somebody has to change something first
HEARTBEAT_INTERVAL_S = 5.0
HEARTBEAT_TIMEOUT_S = 15.0
HANDSHAKE_TIMEOUT_S = 15.0  # over three round trips, each as long as the longest that CONNECT_TIMEOUT_S allows
CONNECT_TIMEOUT_S = 4.0  # Linux repeats the first packet after 1 and 3 s, then ever later: beginning anew is faster
FIRST_ATTEMPT_S = 0.5  # instead, the first time that one of several numbers of a host's name is tried
UNACKNOWLEDGED_S = 3.0  # the peer's host is silent for so long: then a new connection is faster, too
LINGER_S = 1.0  # how long a stopping server's last answers may take to leave
CREDIT_ACK_BYTES = CREDIT_BYTES // 8  # one-way traffic is acknowledged in steps of this
PEERS_MAX = 16_384  # connections to one server
PEER_SWEEP_S = 10.0  # idle peers are asked whether they are still there

assert HEARTBEAT_INTERVAL_S < HEARTBEAT_TIMEOUT_S
assert FIRST_ATTEMPT_S + RECONNECT_MAX_S < RECONNECT_GRACE_S  # a first request waits for the second number
assert 3 * CONNECT_TIMEOUT_S < HANDSHAKE_TIMEOUT_S
assert RECONNECT_MIN_S <= RECONNECT_MAX_S < RECONNECT_GRACE_S <= INTRODUCTION_GRACE_S
assert CREDIT_ACK_BYTES * 2 <= CREDIT_BYTES
assert COMPACT_EXTENTS_MIN < EXTENTS_PER_CHUNK_MIN < EXTENTS_PER_CHUNK_MAX
assert INLINE_EXTENTS_MAX <= EXTENTS_PER_CHUNK_MAX <= CHUNK_EXTENTS_MAX <= EXTENT_PAGE_MAX
assert COMMIT_EXTENTS_MAX <= SUBMIT_EXTENTS_MAX
assert RECLAIM_ROWS * CHUNK_EXTENTS_MAX <= 2 * SUBMIT_EXTENTS_MAX
assert LOG_DATA_COMMIT_BYTES <= LOG_DATA_FLYING_BYTES <= LOG_DATA_ENTRY_BYTES <= BODY_BYTES_MAX // 2
assert LOG_DATA_PAGE_BYTES + LOG_DATA_COMMIT_BYTES <= BODY_BYTES_MAX // 2
assert LOG_MOVE_BLOCKS <= PUT_BLOCKS_MAX and 2 * LOG_MOVE_BYTES <= PUT_BYTES_MAX
