/* The fence of one pod: agent/kubelet/src/fence and src/control/controllers/failover. Time is discrete, and passes between any two steps, so
 * every process may hang anywhere, except between its check of the time and its write to the watchdog.
 * Requests may be lost or arrive late. Each macro NO_... removes one rule, which must break the model. */
#define TIMEOUT 1  /* of a renewal */
#define STOP 2     /* after the last renewal */
#define WATCHDOG 3
#ifdef NO_SECOND_TIMEOUT
#define EXPIRY (TIMEOUT + WATCHDOG)
#else
#define EXPIRY (TIMEOUT + 2 * WATCHDOG)
#endif

/* The store. `changed` compares the lease with the version that the leader has read. */
bool listed, changed, marked, replaced;
/* The machine. `timer` is 0 while the watchdog is stopped, and `record` is the file in /run. */
bool runs, record, is_open;
byte timer;
/* The agent's process, and the ages of its last renewal and of the request under way. */
mtype = { waiting, unconfirmed, running, expired };
mtype stage = waiting;
mtype = { idle, sent, written, renewed };
mtype request = idle;
bool lists, confirms, lost_request;
byte age, request_age;
/* The leader. */
byte silence, step;

#define older(count, most) count = (count < most -> count + 1 : most)

inline write_lease(value) { listed = value; changed = true; silence = 0 }
inline end_process() {
	lost_request = lost_request || (request == sent && lists);
	request = idle; is_open = false;
	stage = (record -> unconfirmed : waiting)
}
inline reset() { runs = false; record = false; timer = 0; end_process() }

active proctype system() {
	do
	:: atomic { /* A tick. */
		older(age, STOP); older(request_age, TIMEOUT); older(silence, EXPIRY);
		if :: timer == 1 -> reset() :: timer > 1 -> timer-- :: else fi }
	:: atomic { reset() }
	:: atomic { /* A kill or a restart: closing the device feeds it. */
		if :: is_open -> timer = WATCHDOG :: else fi; end_process() }

	/* The agent. */
	:: atomic { request == idle -> request = sent; request_age = 0; lists = record; confirms = (stage == unconfirmed) }
	:: atomic { request == sent -> write_lease(lists); request = written }
	:: atomic { request != idle -> lost_request = lost_request || (request == sent && lists); request = idle }
	:: atomic { lost_request -> lost_request = false; write_lease(true) }
	:: atomic { request == written && request_age < TIMEOUT -> request = renewed;
		if :: record -> if :: age >= STOP -> stage = expired :: else fi; timer = WATCHDOG; is_open = true; age = 0 :: else fi }
	:: atomic { request == renewed && stage == waiting -> stage = unconfirmed; record = true; is_open = true; timer = WATCHDOG; age = request_age }
	:: atomic { request == renewed && confirms && stage == unconfirmed ->
#ifdef NO_CONFIRMATION
		stage = running }
#else
		stage = (marked || replaced -> expired : running) }
#endif
	:: atomic { record && age >= STOP -> stage = expired }
	:: atomic { stage == running -> runs = true }
	:: atomic { record && stage == expired -> runs = false; record = false; is_open = false; timer = 0 }
#ifdef NO_CLOSED_DEVICE
	:: atomic { record && !is_open -> is_open = true; timer = WATCHDOG }
#endif
#ifdef NO_OFFLINE_HOLD
	:: atomic { stage == waiting -> runs = true }
#endif

	/* The leader. An election or a restore starts its count again, and an old leader may continue. */
	:: atomic { silence = 0 }
	:: atomic { step == 1 || step == 2 -> step = 0 }
	:: atomic { step == 0 && listed && silence >= EXPIRY -> changed = false; step = 1 }
	:: atomic { step == 1 -> marked = true; step = 2 }
#ifdef NO_SECOND_READ
	:: atomic { step == 2 -> step = 3 }
#else
	:: atomic { step == 2 -> step = (changed -> 0 : 3) }
#endif
	:: atomic { step == 3 -> replaced = true }

#ifdef NO_REPLACEMENT
	:: assert(!replaced)
#endif
	:: assert(!(replaced && runs))
	od
}
