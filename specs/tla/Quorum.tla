------------------------------- MODULE Quorum -------------------------------
(***************************************************************************)
(* Varve's WAL quorum for readers: who may write, what is committed, and   *)
(* how the members change.  `libs/consensus` is this protocol as code; the *)
(* model checker in `specs/check` runs that code with torn writes, lost    *)
(* messages and crashes, which show here only where they make a            *)
(* difference: every step of a node is durable at once.  `Trace.tla` finds *)
(* out whether a run of the code is a behaviour of this.                   *)
(*                                                                         *)
(* A log is a sequence of the terms that wrote its records.  A leader's    *)
(* first record marks the beginning of its reign; the code needs no record *)
(* for that, since histories name the beginning of each reign.             *)
(***************************************************************************)
EXTENDS Naturals, Sequences, FiniteSets, TLC

CONSTANTS Old,      \* members at first
          New,      \* members in the end; the same set if nothing changes
          Computes, \* those who want to write
          MaxTerm, MaxLen

Nodes == Old \union New

VARIABLES
  \* What each node has on disk.
  has,       \* whether it takes part
  gen,       \* the generation of the members that it knows
  promised,  \* the highest term that it promised
  log,
  \* What each compute knows.
  term, cgen, phase, votes, wal, acked,
  \* The object store: the newest generation, and the term that comes with it.
  decided, floor,
  \* Everything that was ever called committed, and who led which term.
  committed, led

node == <<has, gen, promised, log>>
compute == <<term, cgen, phase, votes, wal, acked>>
vars == <<node, compute, decided, floor, committed, led>>

Max(set) == CHOOSE x \in set : \A y \in set : y <= x
Majority(some, all) == 2 * Cardinality(some \intersect all) > Cardinality(all)

\* Generation 1 is the old members, 2 both together, 3 the new ones.
Members(g) == IF g = 1 THEN Old ELSE IF g = 2 THEN Old \union New ELSE New
Decides(some, g) ==
  /\ g \in {1, 2} => Majority(some, Old)
  /\ g \in {2, 3} => Majority(some, New)

LastTerm(l) == IF l = <<>> THEN 0 ELSE l[Len(l)]
AtLeastAsNew(a, b) ==
  LastTerm(a) > LastTerm(b) \/ (LastTerm(a) = LastTerm(b) /\ Len(a) >= Len(b))
IsPrefix(a, b) == Len(a) <= Len(b) /\ SubSeq(b, 1, Len(a)) = a
\* How far two logs are the same.
Common(a, b) == Max({k \in 0..Len(a) : k <= Len(b) /\ SubSeq(a, 1, k) = SubSeq(b, 1, k)})

Init ==
  /\ has = [n \in Nodes |-> n \in Old]
  /\ gen = [n \in Nodes |-> 1]
  /\ promised = [n \in Nodes |-> 0]
  /\ log = [n \in Nodes |-> <<>>]
  /\ term = [c \in Computes |-> 0]
  /\ cgen = [c \in Computes |-> 1]
  /\ phase = [c \in Computes |-> "idle"]
  /\ votes = [c \in Computes |-> {}]
  /\ wal = [c \in Computes |-> <<>>]
  /\ acked = [c \in Computes |-> [n \in Nodes |-> 0]]
  /\ decided = 1
  /\ floor = 0
  /\ committed = {<<>>}
  /\ led = {}

-----------------------------------------------------------------------------
\* Writing

\* A compute asks for votes among the members of one generation. A former leader does the same when
\* the members have changed.
Campaign(c, t, g) ==
  /\ t > term[c]
  /\ phase[c] = "leader" => g > cgen[c]
  /\ term' = [term EXCEPT ![c] = t]
  /\ cgen' = [cgen EXCEPT ![c] = g]
  /\ phase' = [phase EXCEPT ![c] = "candidate"]
  /\ votes' = [votes EXCEPT ![c] = {}]
  /\ acked' = [acked EXCEPT ![c] = [n \in Nodes |-> 0]]
  /\ UNCHANGED <<node, wal, decided, floor, committed, led>>

\* A node promises, once per term, to accept nothing from lower terms, and reports its log. The vote
\* may arrive too late to count.
Vote(c, n) ==
  /\ has[n] /\ gen[n] = cgen[c] /\ promised[n] < term[c]
  /\ promised' = [promised EXCEPT ![n] = term[c]]
  /\ votes' = [votes EXCEPT ![c] = IF phase[c] = "candidate" THEN @ \union {<<n, log[n]>>} ELSE @]
  /\ UNCHANGED <<has, gen, log, term, cgen, phase, wal, acked, decided, floor, committed, led>>

\* With enough votes a compute takes over the newest log among them. Other nodes may have voted
\* without its knowledge. (It writes again what it had itself written beyond that log.)
Win(c) ==
  /\ phase[c] = "candidate"
  /\ \E best \in {v[2] : v \in votes[c]} :
       /\ Decides({v[1] : v \in {w \in votes[c] : AtLeastAsNew(best, w[2])}}, cgen[c])
       /\ wal' = [wal EXCEPT ![c] = Append(best, term[c])]
  /\ phase' = [phase EXCEPT ![c] = "leader"]
  /\ led' = led \union {<<c, term[c]>>}
  /\ votes' = [votes EXCEPT ![c] = {}]
  /\ UNCHANGED <<node, term, cgen, acked, decided, floor, committed>>

Write(c) ==
  /\ phase[c] = "leader" /\ Len(wal[c]) < MaxLen
  /\ wal' = [wal EXCEPT ![c] = Append(@, term[c])]
  /\ UNCHANGED <<node, term, cgen, phase, votes, acked, decided, floor, committed, led>>

\* A crash may leave a node with only a part of its divergent records (those that the leader does
\* not have) truncated, and nothing else done.
Cut(c, n) ==
  /\ has[n] /\ phase[c] = "leader"
  /\ gen[n] = cgen[c] /\ promised[n] <= term[c]
  /\ \E end \in Common(log[n], wal[c])..Len(log[n]) - 1 :
       log' = [log EXCEPT ![n] = SubSeq(@, 1, end)]
  /\ UNCHANGED <<has, gen, promised, compute, decided, floor, committed, led>>

\* A node truncates what the leader does not have, appends the next record, and acknowledges its
\* position.
Take(c, n) ==
  /\ has[n] /\ phase[c] = "leader"
  /\ gen[n] = cgen[c] /\ promised[n] <= term[c]
  /\ LET same == Common(log[n], wal[c])
         end == IF same < Len(wal[c]) THEN same + 1 ELSE same
     IN /\ log' = [log EXCEPT ![n] = SubSeq(wal[c], 1, end)]
        /\ acked' = [acked EXCEPT ![c][n] = end]
  /\ promised' = [promised EXCEPT ![n] = term[c]]
  /\ UNCHANGED <<has, gen, term, cgen, phase, votes, wal, decided, floor, committed, led>>

\* What enough nodes have is committed, if it includes a record of the leader's own. Newer members
\* may establish that among themselves if no leader has written there since.
Commit(c) ==
  /\ phase[c] = "leader"
  /\ \E k \in 1..Len(wal[c]) :
       /\ wal[c][k] = term[c]
       /\ \E g \in cgen[c]..decided :
            LET alike == {n \in Nodes : gen[n] = g /\ LastTerm(log[n]) = term[c]}
            IN Decides({n \in IF g = cgen[c] THEN Nodes ELSE alike : acked[c][n] >= k}, g)
       /\ committed' = committed \union {SubSeq(wal[c], 1, k)}
  /\ UNCHANGED <<node, compute, decided, floor, led>>

-----------------------------------------------------------------------------
\* Changing the members (docs/internals/rfcs/0002-membership.md)

Begin ==
  /\ Old # New /\ decided = 1
  /\ decided' = 2
  /\ UNCHANGED <<node, compute, floor, committed, led>>

\* A new member copies what is committed, or a part of that, and no record beyond it except those
\* that mark the start of a term.
Join(n, donor) ==
  /\ decided > 1 /\ n \in Members(decided) /\ ~has[n] /\ has[donor]
  /\ \E known \in committed, end \in 0..Len(log[donor]) :
       /\ \A k \in Common(log[donor], known) + 1..end : k > 1 => log[donor][k] # log[donor][k - 1]
       /\ log' = [log EXCEPT ![n] = SubSeq(log[donor], 1, end)]
  /\ has' = [has EXCEPT ![n] = TRUE]
  /\ gen' = [gen EXCEPT ![n] = decided]
  /\ promised' = [promised EXCEPT ![n] = Max({promised[donor], floor})]
  /\ UNCHANGED <<compute, decided, floor, committed, led>>

Tell(n) ==
  /\ has[n]
  /\ \E g \in gen[n] + 1..decided :
       /\ n \in Members(g)
       /\ gen' = [gen EXCEPT ![n] = g]
       /\ promised' = [promised EXCEPT ![n] = IF g = 3 THEN Max({@, floor}) ELSE @]
  /\ UNCHANGED <<has, log, compute, decided, floor, committed, led>>

\* The new members go on alone once a majority of them has all that a majority of the old ones has.
HandOver ==
  /\ decided = 2
  /\ \E old \in SUBSET Old, new \in SUBSET New :
       /\ Majority(old, Old) /\ Majority(new, New)
       /\ \A n \in old \union new : has[n] /\ gen[n] = 2
       /\ \A n \in new, o \in old : AtLeastAsNew(log[n], log[o])
       /\ floor' = Max({promised[o] : o \in old})
  /\ decided' = 3
  /\ UNCHANGED <<node, compute, committed, led>>

\* An old member's copy may go once a majority of the new ones can do without it.
Retire(n) ==
  /\ has[n] /\ decided = 3 /\ n \notin New
  /\ Majority({m \in New : has[m] /\ gen[m] = 3}, New)
  /\ has' = [has EXCEPT ![n] = FALSE]
  /\ UNCHANGED <<gen, promised, log, compute, decided, floor, committed, led>>

-----------------------------------------------------------------------------
Writing ==
  \E c \in Computes :
    \/ Win(c) \/ Write(c) \/ Commit(c)
    \/ \E n \in Nodes : Vote(c, n) \/ Cut(c, n) \/ Take(c, n)
Changing ==
  \/ Begin \/ HandOver
  \/ \E n \in Nodes : Tell(n) \/ Retire(n) \/ \E donor \in Nodes : Join(n, donor)
Next ==
  \/ \E c \in Computes, t \in 1..MaxTerm, g \in 1..decided : Campaign(c, t, g)
  \/ Writing \/ Changing

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
\* As `invariant_one_leader_per_term` in libs/consensus
OneLeaderPerTerm == \A a, b \in led : a[2] = b[2] => a[1] = b[1]

\* As `invariant_committed_logs_agree`
CommittedLogsAgree == \A a, b \in committed : IsPrefix(a, b) \/ IsPrefix(b, a)

\* As `invariant_committed_is_kept`
CommittedIsKept ==
  \A c \in Computes, k \in committed :
    phase[c] = "leader" /\ LastTerm(k) <= term[c] => IsPrefix(k, wal[c])

\* Not invariants: a run that breaks them shows that the model gets there.
NothingCommitted == \A k \in committed : k = <<>>
NobodyReplaced ==
  ~(decided = 3 /\ \E c \in Computes :
      phase[c] = "leader" /\ cgen[c] = 3 /\ \E k \in committed : LastTerm(k) = term[c])

\* Members that stay are alike, and so are computes.
Alike == Permutations(Old \intersect New) \union Permutations(Computes)
=============================================================================
