/* One replicated volume: control/volume-operations/replication/plan.rs, and two copies that behave like DRBD 8.4.
 * No acknowledged write is missing from a copy that serves, and only the copy that was promoted last acknowledges writes.
 * There is no clock: the leader may take any step that a rule allows, and Isolate, Demote, GiveUp and Attach may happen at any time.
 * The number of faults has no bound. An action ends before the copy's next report. Growth, imports, a replaced copy and a person's
 * choice are left out, and so are the reads of a primary that has yet to notice the loss of its peer, and the case above `accepts`.
 * Each macro NO_... removes one rule, and each macro NEVER_... denies that something happens. Either must break the model. */

/* A variant only has to break, and does so sooner without what it does not need. */
#if defined(WHOLE) || defined(NO_VOID) || defined(NO_SECONDARIES_WHILE_VOID) || defined(NO_UNFROZEN_FOR_VOID) \
	|| defined(NO_UNCONNECTED_FOR_VOID) || defined(NO_CAUTIOUS_DISCARD)
#define RESTORES
#endif
#if defined(WHOLE) || defined(NO_UNCONDITIONAL_WRITE)
#define LEADERS 2
#else
#define LEADERS 1
#endif

/* The kernels. `stored` is what an attach finds in the metadata, and `ahead` means that a copy has begun a generation of its own. */
mtype = { absent, inconsistent, outdated, unknown, consistent, live, standalone, waiting, connected };
mtype disk[2] = live, peer_disk[2] = live, stored[2] = consistent, link[2] = connected;
bool primary[2] = { 1, 0 };
bool frozen[2], ahead[2], discards[2];
/* A side may take any time to notice that the wire is broken, which also stands for a paused machine. */
bool wire = true;
/* What is true: which disks have every acknowledged write, and which copy was promoted last. */
bool complete[2] = true;
bit latest;
/* How the primary last changed. Only the checks of reachability keep it. */
mtype = { failover, handover };
mtype change;
#if defined(NEVER_FAILOVER) || defined(NEVER_REJOIN) || defined(NEVER_HANDOVER)
#define note(value) change = (value)
#else
#define note(value) skip
#endif

/* The record. */
mtype = { alone, joining, both, voided };
mtype standing = both;
bit p;
#define s (1 - p)
#define record (2 * standing + p)
/* The order that has a copy's latest ticket. It may arrive at any time, or never. */
mtype = { connect, connect_discarding, promote, continue_alone };
mtype order[2];

/* The reports that each leader has of each copy in its current pass. They are 0 without a response. */
short reports[4];
#define RESPONDS 1
#define TICKET 2
#define LIVE 4
#define WHOLE_DISK 8
#define HAS_DISK 16
#define PRIMARY 32
#define FROZEN 64
#define STANDALONE 128
#define LINKED 256
#define PEER_LIVE 512
#define PEER_DISKLESS 1024

#define me _pid
#define peer (1 - _pid)
#define is_linked(c) (link[c] == connected && wire)
/* A primary that knows its peer to be stale does not freeze. */
#define outdates(c) (peer_disk[c] == inconsistent || peer_disk[c] == outdated)

/* The metadata keep that knowledge, and an attach then finds the disk live, unless the agent clears the flag first. */
#ifdef NO_CLEARED_FLAG
#define attaches_live(c) (disk[c] == live && outdates(c))
#else
#define attaches_live(c) false
#endif

inline use_ticket() { order[me] = 0; reports[me] = reports[me] & ~TICKET }
inline save(c) {
	if :: disk[c] == absent
	   :: disk[c] == inconsistent -> stored[c] = inconsistent
	   :: else -> stored[c] = (attaches_live(c) -> live : consistent) fi
}
inline disconnect(to) {
	if :: link[me] == connected -> wire = false;
		if :: !outdates(me) -> peer_disk[me] = unknown; frozen[me] = primary[me] && disk[me] == live :: else fi
	   :: else fi;
	link[me] = to; discards[me] = false
}
inline lose_disk() {
	disk[me] = absent;
	if :: is_linked(me) -> peer_disk[peer] = absent; save(peer) :: else fi
}
/* The copy goes down. Only a later pass attaches it, so the current one has no ticket for it, and can only find it down. */
inline restart() {
	disconnect(standalone); primary[me] = false; frozen[me] = false;
	disk[me] = stored[me]; peer_disk[me] = (stored[me] == live -> outdated : unknown);
	use_ticket(); reports[me] = reports[me] | reports[peer] & RESPONDS
}
inline acknowledge(c) {
	assert(latest == c);
	assert(complete[(disk[c] == live -> c : 1 - c)]);
	if :: disk[c] == absent -> complete[c] = false; ahead[c] = false; ahead[1 - c] = true
	   :: disk[c] == live && (!is_linked(c) || disk[1 - c] == absent) -> complete[1 - c] = false; ahead[c] = true
	   :: else fi
}
/* A write can only make things worse, so a primary writes whenever it can. */
inline write(c) {
	if :: primary[c] && !frozen[c] && (is_linked(c) && disk[1 - c] == live ||
		disk[c] == live && (is_linked(c) || link[c] != connected || peer_disk[c] == absent)) -> acknowledge(c)
	   :: else fi
}

/* The handshake. An inconsistent disk is the target; otherwise the generations decide, and then `discards`. */
#define has_disks (disk[0] != absent && disk[1] != absent)
#define is_newer(c) (disk[c] != inconsistent && (disk[1 - c] == inconsistent || ahead[c] && (!ahead[1 - c] || discards[1 - c] && !discards[c])))
#define are_equal (!ahead[0] && !ahead[1] && disk[0] != inconsistent && disk[1] != inconsistent)
/* A diskless primary accepts only the generation that it has served. The kernel misses one case, which is left out: a source that
 * loses its peer just as the resync ends writes on in the generation that it shares with the target. */
#define accepts(c) (!primary[c] || disk[c] != absent || !ahead[c] && disk[1 - c] != absent && disk[1 - c] != inconsistent)
inline join(c) {
	/* The kernel does this even if the peer has no disk to compare with. */
	if :: disk[c] == consistent -> disk[c] = live :: else fi;
	link[c] = connected; frozen[c] = false; discards[c] = false
}
inline handshake(resyncs) {
	if :: resyncs -> disk[peer] = inconsistent; complete[peer] = false; ahead[peer] = false; ahead[me] = true :: else fi;
	join(0); join(1); wire = true; peer_disk[0] = disk[1]; peer_disk[1] = disk[0]; save(0); save(1)
}
#define may_meet (link[0] == waiting && link[1] == waiting && !(primary[0] && primary[1]) && accepts(0) && accepts(1))
#define may_overwrite (has_disks && !primary[peer] && (is_newer(me) || are_equal && (disk[me] == consistent || primary[me] && disk[peer] == consistent)))
#define may_promote (is_linked(me) && !primary[peer] && (disk[me] == live || disk[peer] == live) || link[me] != connected && disk[me] == live && outdates(me))
inline make_primary() {
	latest = (primary[me] -> latest : me); primary[me] = true; discards[me] = false; save(me); order[me] = 0
}

active [2] proctype copy() {
	do :: atomic {
		if
		/* The wire breaks; a side notices it; a disk fails; the power fails or the copy gives up; a secondary leaves politely. */
		:: d_step { wire -> wire = false }
		:: d_step { link[me] == connected && !wire -> disconnect(waiting) }
		:: d_step { disk[me] != absent -> lose_disk() }
		:: d_step { restart() }
		:: d_step { is_linked(me) && primary[peer] && disk[0] == live && disk[1] == live ->
			stored[me] = consistent; restart(); link[peer] = waiting; peer_disk[peer] = outdated; save(peer) }
#ifdef NO_KILL
		:: d_step { frozen[me] && disk[me] == live -> acknowledge(me); restart() }
#endif

		/* The kernel. A resync ends on the target, then on the source, and last in the source's metadata. */
		:: d_step { may_meet && (!has_disks || are_equal) -> handshake(false) }
		:: d_step { may_meet && may_overwrite -> handshake(true) }
		:: d_step { is_linked(me) && disk[me] == inconsistent && disk[peer] == live -> disk[me] = live; complete[me] = complete[peer]; save(me) }
		:: d_step { is_linked(me) && disk[0] == live && disk[1] == live && peer_disk[me] == inconsistent -> peer_disk[me] = live; ahead[me] = false }
		:: d_step { disk[me] == live && stored[me] == live && !outdates(me) -> save(me) }

		/* The agent. */
		:: d_step { link[me] != standalone -> disconnect(standalone); use_ticket() }
		:: d_step { primary[me] && !frozen[me] -> primary[me] = false; save(me); use_ticket() }
		:: d_step { order[me] == connect || order[me] == connect_discarding ->
			disconnect(waiting); discards[me] = (order[me] == connect_discarding && !primary[me]); order[me] = 0 }
		:: d_step { order[me] == promote && !primary[me] && may_promote -> make_primary() }
		:: d_step { order[me] == continue_alone && link[me] != connected && disk[me] != absent ->
			note((frozen[peer] && latest == peer -> failover : change));
			frozen[me] = false; disk[me] = live; peer_disk[me] = outdated; make_primary() }
		fi;
		d_step { write(0); write(1) };
#if defined(NEVER_FAILOVER)
		assert(!(change == failover && primary[p] && !complete[s]))
#elif defined(NEVER_REJOIN)
		assert(!(change == failover && primary[p] && complete[s] && standing == both))
#elif defined(NEVER_HANDOVER)
		assert(!(change == handover && primary[1] && is_linked(1) && p == 1 && standing == both))
#endif
	} od
}

#define l (_pid - 2)
#define seen(c) reports[2 * l + (c)]
#define is(c, flags) ((seen(c) & (flags)) == (flags))
#define flag(condition, value) ((condition) -> value : 0)

inline observe(c) {
#ifndef NO_TICKETS
	order[c] = 0; reports[c] = reports[c] & ~TICKET;
#endif
	seen(c) = RESPONDS | TICKET | flag(disk[c] == live, LIVE | WHOLE_DISK) | flag(disk[c] == consistent, WHOLE_DISK) | flag(disk[c] != absent, HAS_DISK) |
		flag(primary[c], PRIMARY) | flag(frozen[c], FROZEN) | flag(link[c] == standalone, STANDALONE) |
		flag(link[c] == connected, LINKED | flag(peer_disk[c] == live, PEER_LIVE) | flag(peer_disk[c] == absent, PEER_DISKLESS))
}
inline send(c, action) {
	if :: is(c, TICKET) -> order[c] = action
#ifdef NO_TICKETS
	   :: true
#endif
	   :: else fi
}

#ifdef NO_ISOLATION
#define ISOLATED RESPONDS
#else
#define ISOLATED STANDALONE
#endif
#ifdef NO_LIVE_DISK
#define CURRENT WHOLE_DISK
#else
#define CURRENT LIVE
#endif
/* A stale secondary becomes live by connecting to a diskless peer. That needs a Connect, before which the record leaves Both. */
#ifdef NO_ROLE_CHECK
#define TRUSTED LIVE
#else
#define TRUSTED (standing == joining -> LIVE | PRIMARY : LIVE)
#endif
#ifdef NO_BOTH_FOR_FAILOVER
#define may_fail_over (standing == both || standing == joining)
#else
#define may_fail_over (standing == both)
#endif
#ifdef NO_PEER_DISK_FOR_PROMOTION
#define is_compared(c) is(c, LIVE | LINKED)
#else
#define is_compared(c) (is(c, LIVE | LINKED) && !is(c, PEER_DISKLESS))
#endif
/* The target of a resync is live before the source knows it, and until then the source does not freeze. */
#ifdef NO_SOURCE_CONFIRMATION
#define CONFIRMED LINKED
#else
#define CONFIRMED (LINKED | PEER_LIVE)
#endif
#ifdef NO_SYNC_FOR_HANDOVER
#define IN_SYNC (LINKED | LIVE)
#else
#define IN_SYNC (LINKED | LIVE | PEER_LIVE)
#endif
/* A diskless secondary connects to any generation, so it says nothing about its peer. */
#ifdef NO_SOURCE_DATA
#define has_data(c) true
#else
#define has_data(c) (is(c, LIVE) || is(c, PRIMARY))
#endif
/* Otherwise a later pass could pair a report about the old connection with one about the new. */
#ifdef NO_WAIT_FOR_DISCONNECTION
#define are_apart (is(0, HAS_DISK) && is(1, HAS_DISK))
#else
#define are_apart (is(0, HAS_DISK) && is(1, HAS_DISK) && !is(0, LINKED) && !is(1, LINKED))
#endif
/* A replaced primary must give up first, because any connection thaws it, even one to a peer whose disk has just failed. */
#ifdef NO_GIVING_UP
#define may_connect true
#else
#define may_connect (!is(s, PRIMARY))
#endif
#ifdef NO_SECONDARIES_WHILE_VOID
#define may_connect_while_void true
#else
#define may_connect_while_void (!is(0, PRIMARY) && !is(1, PRIMARY))
#endif
#ifdef NO_CAUTIOUS_DISCARD
#define may_discard true
#else
#define may_discard is(p, LIVE | PRIMARY)
#endif
#ifdef NO_UNFROZEN_FOR_VOID
#define serves_alone(c) (is(c, LIVE | PRIMARY) && !is(c, LINKED))
#elif defined(NO_UNCONNECTED_FOR_VOID)
#define serves_alone(c) (is(c, LIVE | PRIMARY) && !is(c, FROZEN))
#else
#define serves_alone(c) (is(c, LIVE | PRIMARY) && !is(c, LINKED) && !is(c, FROZEN))
#endif
#define ends_void(c) (serves_alone(c) || is(c, LINKED) && is(1 - c, LINKED) && (is(c, LIVE) && !is(1 - c, PRIMARY) || is(c, PRIMARY) && (is(0, LIVE) || is(1, LIVE))))

/* A pass succeeds only if no swap came between its read and its own, so at most one of several overlapping passes matters, and the
 * others only spoil its tickets. It is therefore enough that the first leader's reports are apart in time. */
active [LEADERS] proctype leader() {
	byte old;
	do
	:: d_step { l == 0 && !seen(0) && !seen(1) -> observe(0) }
	:: d_step { l == 0 && !seen(0) && !seen(1) -> observe(1) }
	:: atomic {
		l == 0 || reports[0] || reports[1] ->
		if :: d_step { !seen(0) -> observe(0) } :: true fi;
		if :: d_step { !seen(1) -> observe(1) } :: true fi;
		old = record;
		if
		:: standing == voided && ends_void(0) -> p = 0; standing = joining
		:: standing == voided && ends_void(1) -> p = 1; standing = joining
		:: standing == voided && are_apart && may_connect_while_void -> send(0, connect); send(1, connect)
		:: standing == alone && is(p, ISOLATED | WHOLE_DISK) -> send(p, continue_alone)
		:: standing != voided && is(p, ISOLATED | TRUSTED) -> standing = alone; send(p, continue_alone)
		:: may_fail_over && is(s, ISOLATED | CURRENT) -> p = s; standing = alone; send(p, continue_alone)
		:: standing != voided && are_apart && may_connect ->
#if defined(NO_LEAVING_ALONE)
			standing = (standing == alone -> alone : joining);
#elif defined(NO_LEAVING_BOTH)
			standing = (standing == both -> both : joining);
#else
			standing = joining;
#endif
			send(p, connect);
			if :: may_discard -> send(s, connect_discarding) :: send(s, connect) fi
		:: standing == joining && is(p, CONFIRMED) && has_data(p) && is(s, LINKED | LIVE) -> standing = both
		/* This only keeps the record true: a secondary that was left behind is not live. */
		:: standing == both && is(p, LIVE | PRIMARY) && !is(p, PEER_LIVE) -> standing = joining
		:: standing == both && is(p, IN_SYNC) && is(s, IN_SYNC) && !is(p, PRIMARY) -> p = s; note(handover); send(p, promote)
		:: standing != voided && is_compared(p) -> send(p, promote)
		:: old = 0 /* It does not write. */
		fi;
#ifdef NO_UNCONDITIONAL_WRITE
		old = (old == record -> 0 : old);
#endif
		if :: old != 0 -> reports[0] = 0; reports[1] = 0 :: else fi;
		seen(0) = 0; seen(1) = 0; old = 0
	}
#ifdef RESTORES
	/* A restored store may have any record, and the orders of the earlier one may still arrive. */
	:: atomic { l == 0 && !seen(0) && !seen(1) ->
		if :: p = 0 :: p = 1 fi;
#ifdef NO_VOID
		standing = both
#else
		standing = voided
#endif
	}
#endif
	od
}
