"""An implementation of the Raft consensus algorithm that performs no I/O.

This overview explains the algorithm and maps it to the code. "Thesis" refers throughout to Diego
Ongaro's *Consensus: Bridging Theory and Practice* (2014), whose terminology the code uses.


Purpose
=======

Replicating data across hosts protects it against failures, but replicas can diverge: clients write
concurrently, networks partition, and a node may return after an hour with stale state.

Raft makes the nodes agree on a *log*, a sequence of entries numbered from 1, of which each node has
a copy. An entry is *committed* once a majority has it on disk (subject to R4 below). A committed
entry keeps its position permanently, whichever node fails. Each node applies committed entries in
order to a *state machine*, such as a key-value store. State machines that start in the same state
and apply the same entries stay identical.

Safety rests on the fact that any two majorities overlap, so every majority includes a node that
knows what the previous one decided. A three-node cluster tolerates one failure, and a five-node
cluster tolerates two. With more failures, the cluster stops making progress until nodes return.


Leader election
===============

One node, the *leader*, orders the entries and replicates them to the *followers*. Time is divided
into numbered *terms*, and every message carries its sender's term. A term has at most one leader,
because winning requires a majority and each node votes once per term.

The leader sends heartbeats. A follower that receives none within its election timeout starts an
election (`election.campaign`). The timeout is randomized between `election_ticks` and twice that,
so nodes rarely campaign simultaneously. An election has two phases:

1. In the pre-vote, the node checks whether it could win, without changing any persistent state. A
   partitioned node never gets past this phase. Without it, the node's term would increase with
   every attempt and force the leader to step down when the partition heals.
2. In the vote, the candidate increments its term and votes for itself. It persists both before
   requesting other votes.

A node never votes for a candidate whose log is behind its own, meaning that the last entry has a
lower term, or the same term and a lower index (`log.RaftLog.is_up_to_date`). A new leader therefore
has every committed entry: at least one of its voters is in the majority that stored the entry, and
would have rejected a candidate without it.

A new leader first appends an empty entry in its own term; see R4 and R5. A leader steps down if it
receives nothing from a majority for an election timeout. A caller that sees the leader's
connections close can skip most of the timeout (`election.report_leader_lost`).


Log replication
===============

                  index   1   2   3   4   5   6
                        ┌───┬───┬───┬───┬───┬───┐
    leader of term 3    │ 1 │ 1 │ 2 │ 3 │ 3 │ 3 │    Each box shows the term of the entry.
                        ├───┼───┼───┼───┼───┼───┘
    follower            │ 1 │ 1 │ 2 │ 3 │ 3 │        Entry 6 is in flight.
                        ├───┼───┼───┼───┼───┘
    follower            │ 1 │ 1 │ 2 │ 2 │            Led term 2 but never replicated entry 4,
                        └───┴───┴───┴───┘            which the leader will overwrite.

    Entries 1 to 5 are committed, because two of the three nodes have them on disk.

An `Append` carries entries, plus the index and term of the preceding entry. If the follower has
that entry, its log matches the leader's up to there, so it appends the new entries
(`log.RaftLog.try_append`) and acknowledges them once they are on disk. Otherwise it rejects the
message with a hint of the highest index at which the logs could match, and the leader retries from
there. A leader never overwrites its own entries. Any node accepts proposals; a follower forwards
them to the leader (`proposals`).

Replication is pipelined. The leader sends appends in parallel with its own disk write, and sends
more before earlier ones are acknowledged (`progress`). It counts itself toward the quorum only
after its own write completes. Only recent entries are held in memory. A follower that needs older
ones receives them from the log files (`fetching`), or receives a snapshot of the state machine if
they have been compacted (`snapshots`).


Linearizable reads
==================

A leader may have been deposed without knowing it, so it cannot simply read its own state. It
records its commit index and sends a round of heartbeats. Replies from a majority prove that it was
still the leader when the round started. The read is served once the state machine has reached the
recorded index. Nothing is written to the log, and all reads received during a round share the next
one. A follower requests the index from the leader and serves the read from its own state (`reads`).


Membership changes
==================

Voters form the quorum; learners only replicate the log. Writes never wait for learners, so there
can be hundreds. They receive new entries round-robin in larger batches and relay them to each other
(`learners`). Members are added and removed one at a time, so that every majority before a change
overlaps every majority after it. A change is a log entry and takes effect on each node when that
node applies it (`membership`). Many of the rules below concern such changes. A removed node must
keep running until a majority of the others has persisted the removal
(`node.RaftNode.conf_on_disk`), because they may need its vote until then.


Using a node
============

`node.RaftNode` has no sockets, files, clock or randomness of its own. The same sequence of inputs
always produces the same outputs, so a test can run a whole cluster in one process, drop any
message, crash any node, and reproduce the result. `tests/golden/raft/` contains many such scenarios
with full message traces; start with `first_to_time_out_becomes_leader.txt`.

                                       ┌────────────┐
    timer             tick()       ──► │            │ ──► messages    to send to other nodes
    peer message      step()       ──► │            │ ──► persist     to write to disk
    client write      propose()    ──► │  RaftNode  │ ──► committed   to apply
    client read       read_index() ──► │            │ ──► reads       to serve
    other inputs                   ──► │            │ ──► snapshot_targets, fetches
                                       └────────────┘
                                           ready()

The caller runs this loop:

1. Pass in all pending inputs, then call `ready()` once for all of them.
2. Send `messages` immediately, so that the followers write in parallel with this node.
3. Write `persist`: first install the snapshot, if any, then write the hard state and entries
   together, and sync if `must_sync` is set. Then call `persisted()`. Only one such write is
   outstanding at a time.
4. Apply `committed` in order. For each membership change, call `apply_conf_change()`, or
   `reject_conf_change()` if the change is invalid. Then call `applied_to()`.
5. Serve each of `reads` once the state machine has reached its index. A read without an index has
   failed and may be retried as a new read.
6. Send a snapshot, preceded by a `snapshot_message()`, to each of `snapshot_targets`, and call
   `report_snapshot()` afterward. Read `fetches` from the log files and pass the entries to
   `fetched()`. (A node whose whole log is in memory never requests any.)

More inputs may be passed in while steps 3 to 6 are in progress. On a leader with learners, also
call `replicate_to_learners()` periodically while `has_lagging_learners` is true.


Message dispatch
================

Every message first goes through `core.step`. It drops replies and forwarded requests from nodes
that are no longer members, and vote requests while this node has an active leader. It informs a
sender with an older term of the current one, and adopts the term of a sender that is ahead, except
for a pre-vote, whose term no node has entered yet. It then dispatches according to this table. A
message that the current role has no handler for is ignored.

    message            role           function                                reply
    -----------------  -------------  --------------------------------------  --------------
    RequestPreVote     all            election.handle_pre_vote                PreVoteReply
    PreVoteReply       pre-candidate  election.handle_pre_vote_reply
    RequestVote        all            election.handle_vote                    VoteReply
    VoteReply          candidate      election.handle_vote_reply
    Append             all            follower.handle_append                  AppendReply
    AppendReply        leader         replication.handle_append_reply
    CommitNotice       all            follower.handle_commit_notice
    Heartbeat          all            follower.handle_heartbeat               HeartbeatReply
    HeartbeatReply     leader         replication.handle_heartbeat_reply
    InstallSnapshot    all            snapshots.handle_install                AppendReply
    ForwardProposal    leader         proposals.handle_forward_proposal
    ForwardConfChange  leader         proposals.handle_forward_conf_change
    ForwardRead        leader         reads.handle_forward_read               ReadReply
    ReadReply          follower       reads.handle_read_reply
    TimeoutNow         follower       election.handle_timeout_now


Safety and liveness rules
=========================

Raft has subtle failure modes that do not show up in normal operation. Each rule below prevents one
that has affected real systems. Comments in the code cite the rules by number.

R1   A leader accepts no membership change until it has committed an entry in its own term.
     Otherwise two successive leaders could each start a change unknown to the other, creating
     disjoint majorities. `membership.check_conf_change`
R2   Membership changes are serialized. A leader accepts none while an earlier one is unapplied
     (`membership.check_conf_change`). A node does not campaign while it has a committed but
     unapplied change (`election.may_campaign`), because it would use the wrong quorum.
R3   Learners reply to vote requests, because a learner may not know yet that it was promoted. The
     candidate alone decides which votes to count. `election.handle_vote`
R4   A leader commits by counting replicas only for entries of its own term, which commits older
     entries indirectly. An older entry can be stored on a majority and still be overwritten by a
     later leader (thesis, figure 3.7). `replication.commit_by_counting`
R5   A new leader serves no reads until it has committed an entry in its own term. Until then, its
     commit index may not cover all writes that its predecessor acknowledged.
     `reads.can_begin_round`
R6   A heartbeat reply confirms only the read round that requested it, and every read attempt has a
     unique ID. Otherwise a delayed reply could confirm a deposed leader. `reads.confirm`
R7   A node that sends a message with an old term is informed of the newer one. Otherwise a node
     whose term is ahead of the leader's would be locked out: it ignores the leader, and the other
     nodes, which have an active leader, ignore its elections. `core._reply_to_lower_term`
R8   A vote or acknowledgment is sent only after the state that it depends on is durable. A node
     that loses that state in a crash could vote twice in one term. `state.State.promise`
R9   A new term is persisted no later than the entries of that term. Both go in the same write, and
     only one write is outstanding at a time. `node.RaftNode.ready`
R10  A completed write does not make entries stable if they were overwritten while it was in
     progress, even if the same entries have since been appended again. They are rewritten.
     `log.RaftLog.written`
R11  Removing a voter can shrink the quorum, so the leader recomputes the commit index after a
     change (`membership.switch_conf`). A removed leader keeps leading until a majority of the
     others knows of the removal (`transfer.retire_when_known`).
R12  Reads never depend on a clock, because clocks drift and processes stall. A majority confirms
     every round. `reads.check_round`
R13  A snapshot never rolls back committed entries, and replaces the log only if the log does not
     already contain the snapshot's last entry. `snapshots.handle_install`
R14  A burst of ticks after a stall triggers at most one election or quorum check. `timers.tick`
R15  When a node applies a membership change, it immediately persists a commit index that covers it.
     Otherwise, after a power loss, it could need votes from removed nodes. `membership.is_on_disk`
R16  A leaderless node queries the others to learn whether a membership change in its log is
     committed. Otherwise elections could deadlock: no candidate can win without this node's vote,
     while this node needs the vote of a removed node. The caller transports the query.
     `membership.committed_within`, `membership.learn_commit`
R17  Any node may relay committed entries to a learner, but only if both are in the same term. That
     term's leader has all of those entries and none that conflict. An older leader might have
     conflicting ones, which the learner would interpret as data loss. `learners.committed_after`


Not implemented
===============

- Joint consensus, which changes several members in one step. Single-member changes suffice here.
- Lease-based reads (see R12).
- Logging. The caller can log based on the output of `ready()`.
- Byzantine fault tolerance. If a node detects a contradiction that implies data loss or two leaders
  in one term, it stops with `errors.InvariantBroken`.

To read the code, start with `messages` and `state`, then `core`, `election`, `replication` and
`follower`. The other modules each cover one topic, and `node` is the public interface.
"""

_PART_OF_KVSTORE = True
"""Distinguishes this package from others that are named `raft`."""
