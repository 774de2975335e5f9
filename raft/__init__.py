"""Raft lets several machines keep one list, so that the loss of a machine loses nothing.

Begin here. This text goes from the idea to the functions that carry it out. Where the code says
"thesis", it means Diego Ongaro's *Consensus: Bridging Theory and Practice* (2014), whose words it
uses.


What consensus is for
=====================

Data that matter are kept on several machines. But copies can differ: two clients change the same
value at the same moment, a cable breaks, a machine wakes up after an hour and does not know that
the others went on without it. Which copy is right?

Raft makes the machines agree on one thing, the *log*: a list of entries, numbered from 1. Each node
has a copy of it. An entry is *committed* once a majority of the nodes has it on disk (R4 below has
the small print). From then on it keeps its place for ever, whichever machine fails. Each node gives
its committed entries, in order, to a *state machine*, for example a key-value store. Stores that
begin alike and take the same steps in the same order stay alike, so agreement on the log is
agreement on everything.

All of this stands on one fact: any two majorities of a group share a node. Whatever one majority
has decided, the next one has a node that knows it. So three nodes survive the loss of one, and five
the loss of two. When more are lost, the rest waits for them; it never guesses.


Elections
=========

One node, the *leader*, decides the order of the entries, and the others follow it. Time is divided
into *terms*, which are numbered, and every message carries the term of its sender. A term has one
leader at most: a leader needs the votes of a majority, and a node has one vote per term.

A leader sends heartbeats. A follower that has heard none for its election timeout starts an
election (`election.campaign`). Each timeout is a random time between `election_ticks` and twice as
many, so two nodes rarely start together. An election has two rounds:

1. The pre-vote asks "Would you vote for me?" and changes nothing. A node that is cut off from the
   others never gets further than this. Without this round its term would rise with every attempt,
   and on its return the leader would have to step down for it.
2. For the vote, the candidate enters the next term and votes for itself. Both are on its disk
   before it asks anybody else.

No node votes for a log that is behind its own: one whose last entry has an older term, or the same
term and a lower index (`log.RaftLog.is_up_to_date`). So a new leader has every committed entry. One
of its voters belongs to the majority that stored the entry, and would have refused a candidate
without it.

The new leader begins with an empty entry of its own term; R4 and R5 below say why. A leader that
has not heard from a majority for an election timeout steps down. A caller that sees the leader's
connections close can spare its node most of the timeout (`election.give_up_leader`).


Replication
===========

                  index   1   2   3   4   5   6
                        ┌───┬───┬───┬───┬───┬───┐
    leader of term 3    │ 1 │ 1 │ 2 │ 3 │ 3 │ 3 │    Each box holds the term of the entry.
                        ├───┼───┼───┼───┼───┼───┘
    follower            │ 1 │ 1 │ 2 │ 3 │ 3 │        Entry 6 is on its way.
                        ├───┼───┼───┼───┼───┘
    follower            │ 1 │ 1 │ 2 │ 2 │            It led term 2, and entry 4 reached nobody:
                        └───┴───┴───┴───┘            the leader's entry 4 will replace it.

    Committed are the entries 1 to 5, which two of the three nodes have on disk.

An `Append` carries entries, and the index and term of the entry in front of them. A follower that
has this very entry has the same log up to there, so it adds the new ones (`log.RaftLog.try_append`)
and acknowledges them when they are on its disk. Otherwise it refuses, and says where the two logs
can meet at best; the leader tries again from there. A leader never changes its own entries. Clients
may propose entries to any node: a follower forwards them to the leader (`proposals`).

Nothing waits without need. Appends leave while the leader's own disk is still writing, and more of
them follow before the first are acknowledged (`progress`). The leader counts itself only when its
own write is done. Only the newest entries are in memory: a follower that needs older ones is sent
what the log's files hold (`fetching`), or a snapshot of the state machine if the log no longer
reaches back so far (`snapshots`).


Reads
=====

A leader can be replaced without noticing, so its own state proves nothing. For a read it notes its
commit index and sends a round of heartbeats. Once a majority has answered, the leader knows that it
still led when the round began. The read is served as soon as the state machine has reached the
noted index. This writes nothing to the log, and all reads that arrive during a round share the
next one. A follower asks the leader for the index and serves the read from its own state (`reads`).


Changes of members
==================

Voters decide; learners only copy the log. No write waits for a learner, so there may be hundreds:
they get what is new in turn, in larger pieces, and pass it on to each other (`learners`). Members
come and go one at a time, so that every majority before a change shares a node with every majority
after it. A change is an entry of the log, and takes effect on each node when that node applies it
(`membership`). Many of the rules below exist because of such changes. A node that has been removed
goes on running until a majority of the others has the removal on disk
(`node.RaftNode.conf_on_disk`), for until then they may need its vote.


What goes in, and what comes out
================================

`node.RaftNode` has no socket, no file, no clock, and no random numbers of its own. The same inputs
in the same order always give the same outputs. So a test can run a whole cluster in one process,
lose any message, crash any node, and do it again. `tests/golden/raft/` has many such scenes, each
with every message; `first_to_time_out_becomes_leader.txt` is a good one to begin with.

                                       ┌────────────┐
    time passes       tick()       ──► │            │ ──► messages    for other nodes
    a message comes   step()       ──► │            │ ──► persist     for the disk
    somebody writes   propose()    ──► │  RaftNode  │ ──► committed   for the state machine
    somebody reads    read_index() ──► │            │ ──► reads       for whoever asked
    and others                     ──► │            │ ──► snapshot_targets, fetches
                                       └────────────┘
                                           ready()

The caller does this again and again:

1. It feeds in whatever has arrived, and then takes one `ready()` for all of it.
2. It sends `messages` at once. The followers' disks then work at the same time as its own.
3. It writes `persist`: first it installs the snapshot, if there is one, and then it writes the hard
   state and the entries together, with a sync if `must_sync` says so. Then it calls `persisted()`.
   Only one such write is under way at a time.
4. It applies `committed` in order. For each change of members it calls `apply_conf_change()`, or
   `reject_conf_change()` if the change is void. Then it calls `applied_to()`.
5. It serves each of `reads` when the state machine has reached the index of that read. A read
   without an index has failed, and may be tried again as a new one.
6. It sends a snapshot to each of `snapshot_targets`, behind a `snapshot_message()`, and calls
   `report_snapshot()` at the end. It reads `fetches` from the log's files, and gives the entries to
   `fetched()`. (A node whose whole log is in memory never asks for any.)

More input may come in while the steps 3 to 6 are still at work. On a leader with learners the
caller also calls `feed_learners()` now and then, for as long as `learners_wait` says so.


Which function handles which message
====================================

Every message passes `core.step` first. It drops replies and forwarded requests of nodes that are no
members any more, and requests for votes while this node hears a leader. It tells a sender with an
older term about the newer one, and enters the term of a sender that is ahead. (A pre-vote is an
exception: nobody has entered its term yet.) Then this table decides. A message that a role has no
use for is ignored.

    message            role           function                                answer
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


The rules
=========

Raft is short, and easy to get wrong in places where everything seems to work. Each rule here closes
a trap that real systems have fallen into. Comments in the code cite them by number.

R1   A leader accepts no change of members before an entry of its own term is committed. Else two
     leaders, one after the other, could each begin a change that the other does not know, and two
     majorities without a common node could decide. `membership.check_conf_change`
R2   Changes are applied one after the other. A leader accepts none while an earlier one is not
     applied (`membership.check_conf_change`), and a node does not campaign while it knows of a
     committed change that it has not applied (`election.may_campaign`): it would ask the wrong
     majority.
R3   Learners answer requests for votes, since a learner may have become a voter without knowing it
     yet. Only the candidate decides whose votes count. `election.handle_vote`
R4   A leader counts disks only for entries of its own term; older entries are committed together
     with those. An older entry can be on most disks and still be replaced by a later leader
     (thesis, figure 3.7). `replication.commit_by_counting`
R5   A new leader serves no read before an entry of its own term is committed. Until then it may
     not know of all the writes that the leader before it has confirmed. `reads.can_begin_round`
R6   An answer confirms only the round of reads that asked for it, and every attempt to read has a
     number of its own. Else a late answer could confirm a leader that has been replaced since.
     `reads.confirm`
R7   A node that speaks in an older term learns about the newer one. Else a node that is ahead of
     its leader would stay locked out: it ignores the leader, and the others, who hear the leader,
     ignore its elections. `core._answer_lower_term`
R8   A vote or an acknowledgement leaves only when the disk has what it promises. A node that
     forgets a promise in a crash can vote twice in a term. `state.State.promise`
R9   A new term reaches the disk no later than the entries of that term, so both are in one write,
     and there is one write at a time. `node.RaftNode.ready`
R10  The end of a write proves nothing about entries that were replaced while it ran, even if the
     same entries have come back since. They are written again. `log.RaftLog.written`
R11  With fewer voters, fewer disks make a majority. So after a change the leader counts again
     (`membership.switch_conf`). A leader that has been removed stays until a majority of the others
     knows of the removal (`transfer.retire_when_known`).
R12  No clock decides whether a leader may serve a read: clocks drift, and processes pause. A
     majority confirms every round. `reads.check_round`
R13  A snapshot never takes back what is committed, and replaces a log only if that log does not
     have the snapshot's last entry already. `snapshots.handle_install`
R14  After a pause many ticks arrive at once. They cause one election at most, or one look at
     whether a majority is there. `timers.tick`
R15  When a node applies a change of members, it writes down at once that the change is committed.
     Else it could need the votes of nodes that are gone, after a loss of power.
     `membership.is_on_disk`
R16  A node without a leader asks the others whether a change in its log is committed. Nobody may be
     elected without the vote of this node, while it waits itself for the vote of a node that is
     gone. The caller carries the question. `membership.committed_within`,
     `membership.learn_commit`
R17  Any node may give a learner what is committed, but only if both are in the same term. The
     leader of that term has all of it, and nothing that contradicts it. An older leader might have,
     and the learner would take the two for a loss of data. `learners.committed_behind`


What is left out
================

- Joint consensus, which changes several members at once: one at a time is enough here.
- Reads that trust a lease of the leader (R12).
- Log messages for people. The caller can write its own, from what `ready()` returns.
- Protection from nodes that lie. Where two promises contradict each other, the node stops with
  `errors.InvariantBroken`: data were lost, or two leaders were elected.

To read the code, begin with `messages` and `state`, then `core`, `election`, `replication` and
`follower`. The other modules are about one topic each, and `node` is the face of them all.
"""
