/* The change from one epoch to the next, for the model checker SPIN. `how-a-group-changes.md` says what is modelled and what is
 * not, how to run it, and what each switch shows that breaks a rule. Names are those of the code below `src/bftkit`,
 * and the comment at each step names the function that it stands for.
 *
 * Three members keep to the protocol; with -DBYZANTINE there is a Byzantine fourth. Three epochs follow one another, so
 * an engine can come back: A, B, A.
 */

#define EPOCHS 3
#define LAST 2
#define CORRECT 3 /* members that keep to the protocol */
#define SLOTS 2   /* positions that one engine can order: so there is one behind a SEAL */
#define FAULTS 1  /* members that may fail for good: one of the three, or the Byzantine one */

#ifdef BYZANTINE
#define LIARS 1
#define QUORUM 3
#else
#define LIARS 0
#define QUORUM 2
#endif

/* -- what can be broken ---------------------------------------------------------------------------------------- */

#ifdef TOO_FEW_SIGNERS
#define SIGNERS FAULTS
#elif !defined(SIGNERS)
#define SIGNERS QUORUM /* protocol/reconfig/epoch_chain.py, thresholds */
#endif

/* Whether a member refuses to vote. */
#if defined(NO_FENCE)
#define FENCED(m) false
#elif defined(FENCE_IN_MEMORY)
#define FENCED(m) ended[m]
#else
#define FENCED(m) (ended[m] || HANDOFF(epoch[m], m)) /* protocol/signing_guard.py, SigningGuard.restore */
#endif

/* Whether it executes what is decided next. */
#ifdef SEAL_PASSED
#define GOES_ON(m) true
#else
#define GOES_ON(m) (!ended[m]) /* replication/replica/epochs/epoch_end.py, follow */
#endif

/* Behind which height it knows the commands that were executed. */
#ifdef SESSIONS_LEFT_BEHIND
#define REMEMBERED_FROM(m) genesis[epoch[m]]
#else
#define REMEMBERED_FROM(m) 0 /* app/execution/sessions.py: the table is part of the state that is handed over */
#endif

/* -- what there is --------------------------------------------------------------------------------------------- */

mtype = { X, Y, SEAL };
#define NOTHING 7        /* a command that was executed before: it has no effect */
#define END(e) (8 + (e)) /* the SEAL of an epoch, in the one order */

/* Durable, because a record is on the disk before anybody hears of it. */
byte votes[EPOCHS * SLOTS * CORRECT]; /* what each member has voted for, one bit for each value */
byte handoff[EPOCHS * CORRECT];       /* the cut for which each member has signed HANDOFF; 0 for none */
byte epoch[CORRECT];                  /* the last HANDOFF record of each member's log: its cut is genesis[epoch] */

/* Gone when a member stops. */
byte executed[CORRECT]; /* the last height whose command a member has executed */
bit ended[CORRECT];     /* whether it has executed the SEAL of its epoch */

/* What is true of the group, whoever knows it. */
byte genesis[EPOCHS + 1]; /* where each epoch starts from, once enough have signed: the cut of the one before */
byte order[8];            /* what was executed, and perhaps answered, at each height by whoever came there first */

#ifdef NO_FENCE
bit restarted[CORRECT]; /* whether a member has read its log again since it left the first epoch */
#endif
#ifdef EPOCH_APART
bit apart[CORRECT]; /* whether the cut is on the disk, and the epoch is not */
#endif
#ifdef FIRST_LINK_ONLY
bit leapt[CORRECT];  /* whether the last two handoffs of its log were recorded together */
bit forgot[CORRECT]; /* whether it knows no more what it voted for in the last epoch */
#endif

#define VOTE(e, slot, m) votes[((e) * SLOTS + (slot)) * CORRECT + (m)]
#define HANDOFF(e, m) handoff[(e) * CORRECT + (m)]
#define HAS(e, slot, m, what) ((VOTE(e, slot, m) >> what) & 1)

/* The Byzantine member signs every statement: so it counts for every value and for every cut. */
#define VOTES(e, slot, what) (HAS(e, slot, 0, what) + HAS(e, slot, 1, what) + HAS(e, slot, 2, what) + LIARS)
#define SIGNATURES(e, cut) ((HANDOFF(e, 0) == cut) + (HANDOFF(e, 1) == cut) + (HANDOFF(e, 2) == cut) + LIARS)

#define LACKS_STATE(m) (executed[m] < genesis[epoch[m]])
#define NEXT_SLOT(m) (executed[m] - genesis[epoch[m]])
#define DECIDED(m, what) \
    (!LACKS_STATE(m) && NEXT_SLOT(m) < SLOTS && VOTES(epoch[m], NEXT_SLOT(m), what) >= QUORUM)

#define OLD_SLOT(m) (executed[m] - genesis[epoch[m] - 1])
#define OLD_DECIDED(m, what) (OLD_SLOT(m) < SLOTS && VOTES(epoch[m] - 1, OLD_SLOT(m), what) >= QUORUM)

/* -- what a member does ---------------------------------------------------------------------------------------- */

/* The engine, as small as it can be: a member has one vote for each position, and a quorum decides. */
inline vote(e, slot, what) {
    printf("n%d votes for %e at height %d in epoch %d\n", m, what, genesis[e] + slot + 1, e);
#ifndef NO_FENCE
    assert(!HANDOFF(e, m)); /* no correct member votes in an epoch after its HANDOFF */
#endif
    VOTE(e, slot, m) = VOTE(e, slot, m) | (1 << what)
}

#define MAY_VOTE(e, slot) (!FENCED(m) && epoch[m] == e && VOTE(e, slot, m) == 0)

/* replication/replica/decisions.py, execute_ready; with a SEAL replication/replica/epochs/epoch_end.py, _end: the epoch is cut at this height. */
inline execute(what) {
    executed[m]++;
    ended[m] = ended[m] || what == SEAL;
    effect = (what == SEAL -> END(epoch[m]) : what);
    height = REMEMBERED_FROM(m) + 1;
    do
    :: height < executed[m] ->
        effect = (order[height] == effect -> NOTHING : effect);
        height++
    :: else -> break
    od;
    printf("n%d executes %e at height %d in epoch %d\n", m, what, executed[m], epoch[m]);
    /* No two correct members execute different commands at one height. */
    assert(order[executed[m]] == 0 || order[executed[m]] == effect);
    /* No command is executed at two heights. */
    height = 1;
    do
    :: height < executed[m] ->
        assert(effect == NOTHING || order[height] != effect);
        height++
    :: else -> break
    od;
    order[executed[m]] = effect;
    effect = 0;
    height = 0
}

/* protocol/reconfig/epoch_chain.py: as soon as enough have signed, there is a link of the chain, and anybody may have it. */
inline certify(e, cut) {
    if
    :: SIGNATURES(e, cut) >= SIGNERS ->
        assert(genesis[e + 1] == 0 || genesis[e + 1] == cut); /* one genesis for each epoch */
        assert(genesis[e + 1] == cut || order[cut + 1] == 0); /* nothing that was answered lies behind the cut */
        genesis[e + 1] = cut
    :: else
    fi
}

/* replication/replica/epochs/transition.py, on_end_executed. */
inline sign_handoff(cut) {
    printf("n%d signs HANDOFF of epoch %d at height %d\n", m, epoch[m], cut);
    HANDOFF(epoch[m], m) = cut;
    certify(epoch[m], cut)
}

/* replication/replica/epochs/transition.py, try_enter: behind the HANDOFF record, which holds the cut and the epoch. */
inline enter(next) {
    epoch[m] = next;
    ended[m] = 0;
    printf("n%d enters epoch %d, executed up to height %d\n", m, epoch[m], executed[m]);
    /* Should the faulty fall silent now, a quorum still has the state: it takes that many to certify the next one. */
    assert(CORRECT + LIARS - FAULTS - LACKS_STATE(0) - LACKS_STATE(1) - LACKS_STATE(2) >= QUORUM);
    forget(0);
    forget(1)
}

/* Votes of an epoch that everybody has left change nothing any more: fewer states. */
inline forget(e) {
    if
#ifndef NO_FENCE
    :: epoch[0] > e && epoch[1] > e && epoch[2] > e ->
        VOTE(e, 0, 0) = 0; VOTE(e, 0, 1) = 0; VOTE(e, 0, 2) = 0;
        VOTE(e, 1, 0) = 0; VOTE(e, 1, 1) = 0; VOTE(e, 1, 2) = 0;
        HANDOFF(e, 0) = 0; HANDOFF(e, 1) = 0; HANDOFF(e, 2) = 0
#endif
    :: else
    fi
}

/* replication/replica/epochs/transition.py, skip_to: to an epoch whose state can be taken over. All handoffs on the way are recorded at once. */
inline leap(next) {
#ifdef FIRST_LINK_ONLY
    leapt[m] = next == epoch[m] + 2;
#endif
#ifndef LEAP_BEFORE_STATE
    executed[m] = genesis[next];
#endif
    printf("n%d leaps:\n", m);
    enter(next)
}

/* replication/replica/recovery.py, recover: what was executed is executed once more, from where the epoch of the log started. */
inline restart() {
    ended[m] = 0;
#ifdef EPOCH_APART
    epoch[m] = epoch[m] - apart[m];
    executed[m] = (apart[m] -> executed[m] : genesis[epoch[m]]);
    apart[m] = 0;
#else
#ifdef FIRST_LINK_ONLY
    epoch[m] = epoch[m] - leapt[m];
    forgot[m] = forgot[m] | leapt[m];
    leapt[m] = 0;
#endif
    executed[m] = genesis[epoch[m]];
#endif
#ifdef NO_FENCE
    restarted[m] = epoch[m] > 0;
#endif
    printf("n%d restarts in epoch %d, executed up to height %d\n", m, epoch[m], executed[m])
}

proctype member(byte m) {
    byte height, effect;
end:
    do
    /* Two epochs that can end. PREPARE and READY only delay the SEAL, so here it may be ordered at any time. */
    :: d_step { MAY_VOTE(0, 0) -> vote(0, 0, SEAL) }
    :: d_step { MAY_VOTE(0, 0) -> vote(0, 0, X) }
    :: d_step { MAY_VOTE(0, 1) && HAS(0, 0, m, SEAL) -> vote(0, 1, X) }
    :: d_step { MAY_VOTE(0, 1) && HAS(0, 0, m, X) -> vote(0, 1, SEAL) }
    :: d_step { MAY_VOTE(1, 0) -> vote(1, 0, SEAL) }
    :: d_step { MAY_VOTE(1, 0) -> vote(1, 0, X) }
    :: d_step { MAY_VOTE(1, 1) && HAS(1, 0, m, SEAL) -> vote(1, 1, X) }
    :: d_step { MAY_VOTE(1, 1) && HAS(1, 0, m, X) -> vote(1, 1, SEAL) }
    /* The last epoch. */
    :: d_step { MAY_VOTE(LAST, 0) -> vote(LAST, 0, X) }
    :: d_step { MAY_VOTE(LAST, 0) -> vote(LAST, 0, Y) }

    :: d_step { GOES_ON(m) && DECIDED(m, SEAL) -> execute(SEAL) }
    :: d_step { GOES_ON(m) && DECIDED(m, X) -> execute(X) }
    :: d_step { GOES_ON(m) && DECIDED(m, Y) -> execute(Y) }

#ifdef OLD_POSITIONS_TAKEN
    /* Somebody who has not heard of the cut tells what the epoch before has decided behind it. */
    :: d_step { epoch[m] > 0 && OLD_DECIDED(m, X) -> execute(X) }
#endif

#ifdef OWN_HEIGHT
    /* The SEAL is known to be decided, and what lies before it waits to be executed. */
    :: d_step {
        epoch[m] < LAST && !HANDOFF(epoch[m], m) && NEXT_SLOT(m) == 1 && DECIDED(m, SEAL) -> sign_handoff(executed[m])
    }
#endif
    :: d_step { epoch[m] < LAST && ended[m] && !HANDOFF(epoch[m], m) -> sign_handoff(executed[m]) }
    :: d_step {
        epoch[m] < LAST && ended[m] && HANDOFF(epoch[m], m) && executed[m] == genesis[epoch[m] + 1] ->
#ifdef EPOCH_APART
        apart[m] = 1;
#endif
        enter(epoch[m] + 1)
    }
#ifdef EPOCH_APART
    :: d_step { apart[m] -> apart[m] = 0 }
#endif

    :: d_step { epoch[m] == 0 && executed[m] < genesis[1] -> leap(1) }
    :: d_step { epoch[m] == 0 && executed[m] < genesis[2] -> leap(2) }
    :: d_step { epoch[m] == 1 && executed[m] < genesis[2] -> leap(2) }

#if defined(EPOCH_APART)
    :: d_step { apart[m] -> restart() }
#elif defined(NO_FENCE)
    :: d_step { epoch[m] > 0 && !restarted[m] -> restart() }
#endif
    :: d_step { executed[m] > genesis[epoch[m]] -> restart() }

#ifdef NO_FENCE
    /* The log of whoever has gone on tells nothing of the votes in earlier epochs. */
    :: d_step { epoch[m] > 0 && restarted[m] -> vote(0, 0, SEAL) }
    :: d_step { epoch[m] > 0 && restarted[m] -> vote(0, 0, X) }
#endif
#ifdef FIRST_LINK_ONLY
    :: d_step { epoch[m] == LAST && leapt[m] && VOTE(LAST, 0, m) -> restart() }
    :: d_step { epoch[m] == LAST && forgot[m] -> forgot[m] = 0; vote(LAST, 0, Y) }
#endif
    od
}

#ifdef BYZANTINE
/* Its votes and signatures are counted above. Here it makes a handoff by itself, of whatever signatures there are. */
proctype byzantine() {
end:
    do
    :: d_step { SIGNATURES(0, 1) >= SIGNERS -> printf("the Byzantine member hands epoch 0 over at height 1\n"); certify(0, 1) }
    :: d_step { SIGNATURES(0, 2) >= SIGNERS -> printf("the Byzantine member hands epoch 0 over at height 2\n"); certify(0, 2) }
    od
}
#endif

init {
    atomic {
#ifdef BYZANTINE
        run byzantine();
#endif
        run member(2);
        run member(1);
        run member(0)
    }
}
