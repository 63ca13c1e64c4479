// The life of a lease: two clients, one store, one exclusive lock, and a resource behind a fence.
//
// The store follows the Redis scripts. Paths are below crates/tenure/src, and scripts are below engine/redis/lua.
//
// Assumptions
// - The store executes each script atomically, and loses neither its locks nor its token counter.
// - Any message may be delayed without limit, or lost. An acquire request is executed at most once.
// - A client may pause between any two steps, because no step has to happen before the next tick.
// - The store's clock gains at most ALLOWANCE ticks on the clients' clocks. Drift in the other direction is left out,
//   because it only ends a validity earlier.
// - Timeouts, renewals and the expiry of a queue entry may happen at any time.
// - A client awaits one renewal at a time. The code may await two, and keeps the later deadline.
// - A late acquire runs as the script, and a fast path that finds a queue skips the token that it would discard.
//
// Times are ticks, relative to now. A `grant` is the position of a lock in the order of all grants. Only the
// properties use it, and no decision of a client or the store does.
//
// Properties
// 1. lease_has_its_lock: unless its lock is forcibly released, a lease has its lock in the store from its delivery
//    until its validity ends or its release begins. leases_exclude_each_other: no two such leases are valid together.
// 2. removed_lock_is_not_confirmed: no later request confirms a lease whose lock was removed.
// 3. tokens_increase: the tokens of the delivered leases increase in the order of their grants.
// 4. writes_are_in_order: the fence accepts no write from an earlier lease after one from a later lease.
//
// Options
// - OWNERS bounds the attempts of both clients together, and UPDATES the calls of `proclaim`.
// - FORCE allows one forced release, FENCE adds the writes, and FAST_PATH adds Redis's pipelined commands.
// - Each WITHOUT_ option removes one rule. REACH_LEASE_AFTER_FAULT asserts that no lease follows an expiry.
// - SKIP_LOCK_CHECK skips `lease_has_its_lock`, so that a search gets past it to `leases_exclude_each_other`.
//
//? holds: -DOWNERS=2 -DUPDATES=2 -DFORCE -DFENCE
//? holds: -DOWNERS=3 -DFORCE
//? holds: -DOWNERS=2 -DFAST_PATH -DFORCE -DFENCE
//? holds: -DOWNERS=2 -DFAST_PATH -DUPDATES=1
//? violates lease_has_its_lock: -DOWNERS=2 -DWITHOUT_VALIDITY_FROM_SEND
//? violates lease_has_its_lock: -DOWNERS=2 -DWITHOUT_HANDOFF_DATING
//? violates lease_has_its_lock: -DOWNERS=2 -DWITHOUT_NEW_OWNER
//? violates removed_lock_is_not_confirmed: -DOWNERS=2 -DUPDATES=1 -DWITHOUT_HOLDER_CHECK
//? violates leases_exclude_each_other: -DOWNERS=2 -DWITHOUT_ALLOWANCE -DSKIP_LOCK_CHECK
//? violates tokens_increase: -DOWNERS=2 -DFAST_PATH -DFORCE -DWITHOUT_FINAL_GET
//? violates writes_are_in_order: -DOWNERS=2 -DFENCE -DWITHOUT_HIGH_WATER_MARK
//? reaches no_lease_after_fault: -DOWNERS=2 -DREACH_LEASE_AFTER_FAULT

#ifndef UPDATES
#define UPDATES 0
#endif
#define TTL 3
#define HANDOFF_TTL 2 // base/time.rs: handoff_ttl
#define ALLOWANCE 1   // base/time.rs: drift
#define NOBODY 0      // Owners count from 1.

mtype = { IDLE, ACQUIRING, QUEUED, FETCHING_TOKEN, HANDED_OFF, HOLDING }; // The phases of a client
mtype = { ACQUIRE, TRY_ACQUIRE, RENEW, UPDATE };                          // Requests
mtype = { GRANTED, RENEWED, WAITING, BUSY, LOST };                        // Replies
mtype = { KEY_SET, QUEUE_CHECKED, TOKEN_TAKEN, NEEDS_SCRIPT };            // Stages of the fast path
mtype = { OPEN, ACCEPTED };                                               // A mailbox, which is 0 once it is finished

// A request whose reply a client awaits. `reply` is 0 until the store has executed it.
typedef Call { mtype request; mtype stage; byte age; mtype reply; byte token; byte grant }
typedef Client { mtype phase = IDLE; byte owner; byte validity; byte token; byte grant }
typedef Owner {
    mtype mailbox;
    byte handoff_token; byte handoff_grant; // A notification that is in transit, or unread in the mailbox
    mtype late_acquire; byte late_updates;  // Requests in transit whose replies nobody awaits
    bool is_released;                       // A release was sent. It may arrive at any time, repeatedly or never.
    byte lease_token; byte lease_grant      // The delivered lease, which its holder may use forever
}

Client clients[2];
Call calls[4]; // Each client has one connection for commands, and one for renewals.
Owner owners[OWNERS + 1];
byte attempts, updates, drift;

byte holder, lock_ttl, lock_grant, token_counter, grants; // The store
chan queue = [OWNERS] of { byte };
byte high_water_mark, last_written_grant;                 // The resource
byte forced_grant, expired_grant;

bool lease_has_its_lock = true, leases_exclude_each_other = true, removed_lock_is_not_confirmed = true;
bool tokens_increase = true, writes_are_in_order = true, no_lease_after_fault = true;
hidden byte head, each, result;

#define max(a, b) ((a) > (b) -> (a) : (b))
#define is_queued(owner) (queue ?? [eval(owner)])

// The store's scripts leave their replies in `result`.

inline set_lock(new_holder, ttl) { holder = new_holder; lock_ttl = ttl; grants++; lock_grant = grants }
inline delete_lock() { holder = NOBODY; lock_ttl = 0; lock_grant = 0 }

// common/grant.lua: admit_waiters, hand_off
inline admit_waiters(requester) {
    if
    :: holder == NOBODY && len(queue) > 0 ->
        queue ? head;
        if
        :: head != requester ->
            set_lock(head, HANDOFF_TTL); token_counter++;
            owners[head].handoff_token = token_counter; owners[head].handoff_grant = lock_grant
        :: else
        fi
    :: else
    fi
}

// lock/acquire.lua
inline acquire_script(sender, kind) {
    admit_waiters(sender);
    if
    :: holder == sender -> token_counter++; result = GRANTED
    :: holder == NOBODY -> set_lock(sender, TTL); token_counter++; result = GRANTED
    :: else ->
        result = (kind == ACQUIRE -> WAITING : BUSY);
        if :: kind == ACQUIRE && !is_queued(sender) -> queue ! sender :: else fi
    fi
}

// lock/acquire.lua with `must_hold`, which engine/redis/mod.rs: update_lock sends
inline update_script(sender) {
    if
    :: holder == sender -> token_counter++; result = GRANTED
    :: else ->
#ifdef WITHOUT_HOLDER_CHECK // R21. The client still gives up if it learns that the request has created a lock.
        acquire_script(sender, TRY_ACQUIRE);
#endif
        result = LOST
    fi
}

// lock/renew.lua, lock/renew_shared_or_queued.lua. A refresh that admits its own owner still replies WAITING.
inline renew_script(sender) {
    if
    :: holder == sender -> lock_ttl = TTL; result = RENEWED
    :: holder != sender && is_queued(sender) -> admit_waiters(NOBODY); result = WAITING
    :: else -> result = LOST
    fi
}

// lock/release.lua, lock/release_handoff.lua, lock/release_shared_or_queued.lua
inline release_script(sender) {
    if
    :: holder == sender -> delete_lock()
    :: holder != sender && is_queued(sender) -> queue ?? eval(sender)
    :: else
    fi;
    admit_waiters(NOBODY)
}

#define call calls[number]
#define caller clients[number / 2].owner
#define is_acquire(kind) (kind == ACQUIRE || kind == TRY_ACQUIRE)

inline send_reply() {
    call.stage = 0; call.reply = result;
    call.token = (result == GRANTED -> token_counter : 0);
    call.grant = (result == GRANTED || result == RENEWED -> lock_grant : 0)
}

#ifdef WITHOUT_FINAL_GET
#define is_confirmed true
#else
#define is_confirmed (holder == caller) // engine/redis/lock/replies.rs: parse_fast_path
#endif

// The store executes the request of one connection.
proctype Connection(byte number) {
end: do
    :: d_step { is_acquire(call.request) && !call.reply && (!call.stage || call.stage == NEEDS_SCRIPT) ->
            // What the fast path has set is not a grant yet (`was_set_by_fast_path`).
            if :: call.stage == NEEDS_SCRIPT && holder == caller -> delete_lock() :: else fi;
            acquire_script(caller, call.request); send_reply() }
    :: d_step { call.request == UPDATE && !call.reply -> update_script(caller); send_reply() }
    :: d_step { call.request == RENEW && !call.reply -> renew_script(caller); send_reply() }
#ifdef FAST_PATH // engine/redis/lock/requests.rs: acquire_free. The steps are SET NX, EXISTS, INCR and GETRANGE.
    :: d_step { is_acquire(call.request) && !call.reply && !call.stage && holder == NOBODY ->
            set_lock(caller, TTL); call.grant = lock_grant; call.stage = KEY_SET }
    :: d_step { call.stage == KEY_SET -> call.stage = (len(queue) == 0 -> QUEUE_CHECKED : NEEDS_SCRIPT) }
    :: d_step { call.stage == QUEUE_CHECKED -> token_counter++; call.token = token_counter; call.stage = TOKEN_TAKEN }
    :: d_step { call.stage == TOKEN_TAKEN ->
            if
            :: is_confirmed -> call.stage = 0; call.reply = GRANTED
            :: else -> call.stage = NEEDS_SCRIPT; call.token = 0
            fi }
#endif
    od
}

#define this owners[id]

// What can happen under an owner ID at any time, even long after its client has moved on.
proctype Background(byte id) {
end: do
    :: d_step { this.late_acquire -> acquire_script(id, this.late_acquire); this.late_acquire = 0 }
    :: d_step { this.late_updates > 0 -> update_script(id); this.late_updates-- }
    // Any number of renewals arrive whose replies are lost or ignored.
    :: d_step { holder == id || is_queued(id) -> renew_script(id) }
    // core/local_queue/serve.rs: release, and every repetition in core/undo.rs
    :: d_step { this.is_released -> release_script(id) }
    // common/grant.lua: read_entry finds the queue entry expired, or hand_off finds no subscriber.
    :: d_step { is_queued(id) -> queue ?? eval(id) }
    // engine_common/mailboxes.rs: deliver releases a handoff to a finished owner, and ignores one to a holder.
    :: d_step { this.handoff_token && this.mailbox != OPEN ->
            this.is_released = this.is_released || !this.mailbox; this.handoff_token = 0; this.handoff_grant = 0 }
#ifdef FORCE // client/inspect.rs: force_release
    :: d_step { holder == id && !forced_grant -> forced_grant = lock_grant; release_script(id) }
#endif
#ifdef FENCE // fence/mark.rs: Mark::enter. The holder does not check its lease, and its write may be delayed.
    :: d_step {
#ifdef WITHOUT_HIGH_WATER_MARK // R17
            this.lease_token ->
#else
            this.lease_token && this.lease_token >= high_water_mark ->
#endif
            writes_are_in_order = this.lease_grant >= last_written_grant; assert(writes_are_in_order);
            high_water_mark = this.lease_token; last_written_grant = this.lease_grant }
#endif
    od
}

#define me clients[number]
#define mine owners[me.owner]
#define command calls[2 * number]
#define renewal calls[2 * number + 1]

// core/hold.rs: validity
#ifdef WITHOUT_ALLOWANCE
#define validity_of(ttl, age) max(ttl - age, 0)
#else
#define validity_of(ttl, age) max(ttl - ALLOWANCE - age, 0)
#endif
#ifdef WITHOUT_VALIDITY_FROM_SEND // R1
#define confirmed_validity(awaited) validity_of(TTL, 0)
#else
#define confirmed_validity(awaited) validity_of(TTL, awaited.age)
#endif

inline clear(awaited) {
    awaited.request = 0; awaited.stage = 0; awaited.age = 0; awaited.reply = 0; awaited.token = 0; awaited.grant = 0
}

// The client stops waiting for the reply to its command. The store may still execute the request.
inline abandon_command() {
    if
    :: is_acquire(command.request) && !command.reply -> mine.late_acquire = command.request
    :: command.request == UPDATE && !command.reply -> mine.late_updates++
    :: else
    fi;
    clear(command)
}

// core/renewer.rs: forget, and engine_common/mailboxes.rs: finish
inline finish() {
    abandon_command(); clear(renewal); mine.mailbox = 0;
    me.phase = IDLE; me.owner = NOBODY; me.validity = 0; me.token = 0; me.grant = 0
}

inline release() { mine.is_released = true; finish() }

// core/acquire.rs: attempt, and engine_common/mailboxes.rs: register
inline attempt(kind) {
    attempts++; me.owner = attempts; me.phase = ACQUIRING; command.request = kind;
    mine.mailbox = (kind == ACQUIRE -> OPEN : 0)
}

inline check_confirmation(awaited) {
    removed_lock_is_not_confirmed = awaited.grant == me.grant; assert(removed_lock_is_not_confirmed)
}

// core/local_queue/queue.rs: deliver_hold
inline deliver() {
    me.phase = HOLDING; mine.lease_token = me.token; mine.lease_grant = me.grant;
    for (each : 1 .. OWNERS) {
        tokens_increase = each == me.owner || !owners[each].lease_token ||
            (owners[each].lease_grant < me.grant -> owners[each].lease_token < me.token
                                                   : owners[each].lease_token > me.token);
        assert(tokens_increase)
    }
#ifdef REACH_LEASE_AFTER_FAULT
    no_lease_after_fault = !(expired_grant && me.grant > expired_grant); assert(no_lease_after_fault);
#endif
    me.token = 0
}

#define is_usable (me.validity > 0) // core/hold.rs: is_usable

proctype Core(byte number) {
end: do
    // The clients are alike, so the first one begins.
    :: d_step { me.phase == IDLE && attempts < OWNERS && number <= attempts -> attempt(ACQUIRE) }
    :: d_step { me.phase == IDLE && attempts < OWNERS && number <= attempts -> attempt(TRY_ACQUIRE) }

    // core/acquire.rs: attempt. The caller has left before the request was sent (`is_discarded`), so nothing is undone.
    :: d_step { me.phase == ACQUIRING && !command.reply && !command.stage -> clear(command); finish() }
    // The request fails with an unknown outcome: core/undo.rs: undo_unanswered. Or the caller has left after the
    // request was sent, and the reply leads to core/local_queue/serve.rs: release, or core/acquire.rs: leave_queue.
    :: d_step { me.phase == ACQUIRING -> release() }
#ifdef WITHOUT_NEW_OWNER // R20. The retry after an undo keeps the owner.
    :: d_step { me.phase == ACQUIRING && attempts < OWNERS ->
            mine.is_released = true; abandon_command(); attempts++; command.request = ACQUIRE; mine.mailbox = OPEN }
#endif
    :: d_step { me.phase == ACQUIRING && command.reply == GRANTED ->
            me.validity = confirmed_validity(command); me.token = command.token; me.grant = command.grant;
            clear(command); mine.mailbox = ACCEPTED;
            if :: is_usable -> deliver() :: else -> release() fi }
    :: d_step { me.phase == ACQUIRING && command.reply == BUSY -> finish() }
    // core/queue_entry.rs: new. While an owner is queued, `validity` is what a handoff would have (`last_waiting_at`).
    :: d_step { me.phase == ACQUIRING && command.reply == WAITING ->
            me.phase = QUEUED; me.validity = validity_of(HANDOFF_TTL, command.age); clear(command) }

    // core/renewer.rs: renew, and core/handoff.rs: attempt
    :: d_step { (me.phase == QUEUED || me.phase == HANDED_OFF || me.phase == HOLDING) && !renewal.request ->
            renewal.request = RENEW }
    // A renewal or a holder's update fails with an unknown outcome.
    :: d_step { renewal.request -> clear(renewal) }
    :: d_step { me.phase == HOLDING && command.request -> abandon_command() }

    // core/renewer/replies.rs: apply_to_queue_entry, with core/queue_entry.rs: still_waiting
    :: d_step { me.phase == QUEUED && renewal.reply == WAITING ->
            me.validity = max(me.validity, validity_of(HANDOFF_TTL, renewal.age)); clear(renewal) }
    // With engine_common/mailboxes.rs: entry_lost. The core sends no release.
    :: d_step { me.phase == QUEUED && renewal.reply == LOST -> finish() }
    // With core/acquire.rs: recover_token. The refresh has found the lock before the notification arrived.
    :: d_step { me.phase == QUEUED && renewal.reply == RENEWED ->
            me.phase = FETCHING_TOKEN; me.validity = confirmed_validity(renewal); me.grant = renewal.grant;
            clear(renewal); mine.mailbox = ACCEPTED; command.request = UPDATE }
    :: d_step { me.phase == FETCHING_TOKEN && command.reply == GRANTED ->
            check_confirmation(command); me.phase = HANDED_OFF; me.token = command.token; clear(command) }
    // core/acquire.rs: accept_handoff, with engine_common/mailboxes.rs: Registration::poll
    :: d_step { me.phase == QUEUED && mine.handoff_token ->
            me.phase = HANDED_OFF; me.token = mine.handoff_token; me.grant = mine.handoff_grant;
#ifdef WITHOUT_HANDOFF_DATING // R1. The validity counts from the notification.
            me.validity = validity_of(HANDOFF_TTL, 0);
#endif
            clear(renewal); mine.mailbox = ACCEPTED; mine.handoff_token = 0; mine.handoff_grant = 0 }
    // core/acquire.rs: prepare_handoff. The code is stricter: it extends a usable handoff first unless that is fresh.
    :: d_step { me.phase == HANDED_OFF && is_usable -> clear(renewal); deliver() }
    // The caller leaves (core/acquire.rs: leave_queue), or a refresh, the fetch or the extension fails (core/undo.rs).
    :: d_step { me.phase == QUEUED || me.phase == FETCHING_TOKEN || me.phase == HANDED_OFF -> release() }

    // core/renewer/replies.rs: apply_to_hold, and core/handoff.rs: extend. The validity may have ended meanwhile.
    :: d_step { (me.phase == HANDED_OFF || me.phase == HOLDING) && renewal.reply == RENEWED ->
            check_confirmation(renewal); me.validity = max(me.validity, confirmed_validity(renewal)); clear(renewal) }
    // core/local_queue/turn.rs: set_value, update_lock. The lease keeps its token and its validity.
    :: d_step { me.phase == HOLDING && me.validity > 0 && !command.request && updates < UPDATES ->
            updates++; command.request = UPDATE }
    :: d_step { me.phase == HOLDING && command.reply == GRANTED -> check_confirmation(command); clear(command) }
    // core/local_queue/serve.rs: release_and_serve. This step is always possible, so it also stands for the loss of
    // the lease, after the reply LOST or WAITING or at the end of its validity: core/undo.rs: undo_lost_hold.
    :: d_step { me.phase == HOLDING -> release() }
    od
}

inline tick_store() {
    if
    :: lock_ttl > 1 -> lock_ttl--
    :: lock_ttl == 1 ->
#ifdef REACH_LEASE_AFTER_FAULT // The lock expires under a holder that has paused, or whose renewals were lost.
        if :: owners[holder].lease_token && !owners[holder].is_released -> expired_grant = lock_grant :: else fi;
#endif
        delete_lock()
    :: else
    fi
}

// An age stops growing once no reply could give any validity.
inline tick_clients() {
    for (each : 0 .. 1) { clients[each].validity = max(clients[each].validity - 1, 0) }
    for (each : 0 .. 3) {
        if :: calls[each].request && validity_of(TTL, calls[each].age) > 0 -> calls[each].age++ :: else fi
    }
}

#define is_valid(client) (client.phase == HOLDING && client.validity > 0 && client.grant != forced_grant)
#define has_its_lock(client) (holder == client.owner && lock_grant == client.grant)

init {
    atomic {
        run Core(0); run Core(1);
        for (each : 0 .. 3) { run Connection(each) }
        for (each : 1 .. OWNERS) { run Background(each) }
    }
end: do
    :: d_step { tick_clients(); tick_store() }
    :: d_step { drift < ALLOWANCE && holder != NOBODY -> drift++; tick_store() }
    // This step is possible in every state, so it checks every state.
    :: d_step {
            leases_exclude_each_other = !(is_valid(clients[0]) && is_valid(clients[1]));
            assert(leases_exclude_each_other);
#ifndef SKIP_LOCK_CHECK
            lease_has_its_lock = (!is_valid(clients[0]) || has_its_lock(clients[0])) &&
                                 (!is_valid(clients[1]) || has_its_lock(clients[1]));
            assert(lease_has_its_lock)
#endif
        }
    od
}
