/* The end of the trust in an epoch, for the model checker SPIN. It begins where `swap.pml` ends: the handoff of a
 * crash-tolerant epoch is certified, and the members enter the next epoch in any order. `how-a-group-changes.md` explains the
 * properties and the switches. The comment at each step names the code that the step stands for.
 *
 * The old epoch has five members, and a quorum of three. One member turns Byzantine as early as the guarantee allows:
 * one lease after the epoch is closed. With -DREMOVAL the next epoch also lacks one member, whose key is then hostile.
 * The party under attack stands for a client, an observer or a member that has missed the handoff.
 */

#define QUORUM 3
#define LEASE 2 /* in ticks */

#ifdef REMOVAL
#define CORRECT 3
#define HOSTILE 2
#else
#define CORRECT 4
#define HOSTILE 1
#endif

/* protocol/reconfig/trust.py, hostile_keys */
#ifdef REMOVED_KEYS_IGNORED
#define COUNTED 1
#else
#define COUNTED HOSTILE
#endif

#ifdef MINORITY_CONFIRMS
#define NEEDED (QUORUM - 1)
#else
#define NEEDED QUORUM
#endif

#ifdef NO_LEASE
#define HAS_LEASE true
#else
#define HAS_LEASE (lease > 0)
#endif

/* protocol/reconfig/tolerance.py, tolerance_of */
#define CLOSED (lagging + COUNTED < QUORUM)
#ifdef TOLERATED_AT_ONCE
#define MAY_LIE CLOSED
#else
#define MAY_LIE (closed_for == LEASE)
#endif

/* The last two positions of the old epoch. This hash has no collisions. */
#define TRUE 1
#define FALSE 2
#define HASH(parent, entry) (3 * (parent) + (entry))
#ifdef LOG_UNVERIFIED
#define PAGE_COUNTS true
#else
#define PAGE_COUNTS (HASH(parent, entry) == certified)
#endif

#ifdef OLD_SIGNERS_ACCEPTED
#define SIGNERS_COUNT true
#else
#define SIGNERS_COUNT (signed_in >= knows_handoff)
#endif

byte lagging = CORRECT; /* correct members that have not entered the next epoch */
byte closed_for;        /* ticks since the epoch was closed, up to LEASE */
bit keys_stolen;        /* whether the attacker has a quorum of the old keys */

/* The party. */
bit knows_handoff, stored_handoff, has_verified_handoff;
bit is_requesting;
byte request_age;   /* ticks since it sent the nonce, up to LEASE */
byte answers;       /* correct members that have confirmed that nonce; the network may delay their answers */
byte answers_here;  /* how many of those members are still in the old epoch */
byte lease;         /* ticks that are left of the lease */
bit holds_lie;      /* whether a forged message waits for a lease */

byte missing = 2, certified = HASH(HASH(0, TRUE), TRUE); /* the next page, and the hash that it must lead to */

inline accept(is_forged) {
    printf("the party accepts a message\n");
    assert(!(is_forged))
}

active proctype world() {
    byte parent, entry, signed_in;
end:
    do
    :: d_step {
        true -> printf("time passes\n");
        closed_for = closed_for + (CLOSED && closed_for < LEASE);
        request_age = request_age + (is_requesting && request_age < LEASE);
        lease = lease - (lease > 0)
    }

    /* replication/replica/epochs/transition.py, try_enter */
    :: d_step { lagging > answers_here -> lagging--; printf("a member enters the next epoch\n") }
    :: d_step { answers_here > 0 -> lagging--; answers_here--; printf("a member that has confirmed enters it\n") }

    /* protocol/reconfig/lease.py, EpochLease.nonce */
    :: d_step {
        !knows_handoff -> printf("the party sends a nonce\n");
#ifndef NONCE_REUSED
        answers = 0; answers_here = 0;
#endif
        is_requesting = 1; request_age = 0
    }

    /* replication/replica/epochs/confirmations.py, Confirmations.confirm */
    :: d_step { is_requesting && answers_here < lagging -> answers++; answers_here++; printf("a member confirms\n") }

    /* protocol/reconfig/lease.py, EpochLease.add. The hostile keys confirm every nonce. */
    :: d_step {
        is_requesting && (answers + HOSTILE >= NEEDED || keys_stolen) -> printf("a quorum of confirmations arrives\n");
#ifdef LEASE_FROM_ARRIVAL
        lease = LEASE
#else
        lease = LEASE - request_age
#endif
    }

    /* replication/replica/epochs/commit_gate.py, CommitGate.release; client/epochs/gate.py, EpochGate.admits */
    :: d_step { MAY_LIE -> holds_lie = 1; printf("the Byzantine member sends a forged message\n") }
    :: d_step { holds_lie && !knows_handoff && HAS_LEASE -> accept(holds_lie) }

    /* client/epochs/store.py, EpochStore.save */
    :: d_step {
        !knows_handoff -> printf("the party verifies the handoff\n");
#ifndef EPOCH_FORGOTTEN
        stored_handoff = 1;
#endif
        knows_handoff = 1; has_verified_handoff = 1
    }
    :: d_step {
        true -> printf("the party restarts\n");
        knows_handoff = stored_handoff; lease = 0; is_requesting = 0; holds_lie = 0
    }

    /* Later reconfigurations remove the old members. The guarantee then covers only a party with a trust anchor. */
    :: d_step { has_verified_handoff && MAY_LIE -> keys_stolen = 1; printf("a quorum of the old keys is hostile\n") }

    /* replication/replica/sync/certified_log.py, CertifiedLog.add. The attacker chooses a page: a parent hash and one position. */
    :: atomic {
        knows_handoff && missing > 0 -> select(parent : 0 .. 2); select(entry : TRUE .. FALSE);
        printf("a page arrives for position %d\n", missing);
        if
        :: PAGE_COUNTS -> accept(entry == FALSE); certified = parent; missing--
        :: else
        fi;
        parent = 0; entry = 0
    }

    /* protocol/reconfig/trust.py, TrustAnchor.proof_problem. The attacker can forge a proof only with a quorum of its epoch. */
    :: atomic {
        true -> select(signed_in : 0 .. 1); printf("a proof of epoch %d arrives\n", signed_in);
        if
        :: SIGNERS_COUNT -> accept(signed_in == 0 && keys_stolen)
        :: else
        fi;
        signed_in = 0
    }
    od
}
