-------------------------------- MODULE Trace --------------------------------
(***************************************************************************)
(* Decides whether a recorded run is a behaviour of `Quorum`.  The module  *)
(* `Recorded` is written by `check::Recording`: what was on the disks, who *)
(* campaigned and led, and what was called committed.  TLC finds the rest, *)
(* which is who voted for whom, and the steps between two recorded states  *)
(* where the code does at once what the specification does bit by bit.     *)
(***************************************************************************)
EXTENDS Quorum, Recorded

VARIABLE at \* the recorded state that was reached last

Seen == [has |-> has, gen |-> gen, promised |-> promised, log |-> log,
         term |-> term, cgen |-> cgen, phase |-> phase, wal |-> wal,
         decided |-> decided, floor |-> floor]

FollowInit == Init /\ at = 1 /\ Seen = States[1]
FollowNext ==
  /\ at < Len(States)
  /\ \/ \E c \in Computes : Campaign(c, States[at + 1].term[c], States[at + 1].cgen[c])
     \/ Writing \/ Changing
  /\ at' = IF Seen' = States[at + 1] /\ Commits[at + 1] \in committed' THEN at + 1 ELSE at
Follow == FollowInit /\ [][FollowNext]_<<vars, at>>

-----------------------------------------------------------------------------
\* No step leads away from the next recorded state. A log gets shorter first, then longer.
IsBetween(a, b, l) ==
  l \in {a, b} \/ (Len(l) >= Common(a, b) /\ (IsPrefix(l, a) \/ IsPrefix(l, b)))
Straight ==
  LET a == States[at]
      b == States[at + 1]
  IN /\ \A n \in Nodes :
          /\ IsBetween(a.log[n], b.log[n], log'[n])
          /\ gen'[n] \in {a.gen[n], b.gen[n]} /\ promised'[n] \in {a.promised[n], b.promised[n]}
     /\ \A c \in Computes : IsBetween(a.wal[c], b.wal[c], wal'[c])
     /\ committed' \subseteq committed \union {Commits[at + 1]}

\* Votes for those who never win make no difference.
Winners == {c \in Computes : States[Len(States)].phase[c] = "leader"}
Relevant == <<at, Seen, committed, [c \in Winners |-> <<votes[c], acked[c]>>]>>

\* Not an invariant: the run is a behaviour of the specification if this is violated. The last
\* number printed says up to which state it is one.
Unfinished == PrintT(at) /\ at < Len(States)
=============================================================================
