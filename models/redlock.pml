// Redlock with fencing tokens, on three servers and one key. docs/internals/redlock.md has the argument in prose.
// Run `scripts/check-models.sh models/redlock.pml`. File names refer to crates/tenure/src/engine/redis/redlock and
// to the scripts in crates/tenure/src/engine/redis/lua/redlock.
//
// Properties
//   leases_exclude_each_other  No two leases are valid together.
//   tokens_increase            A later grant has a greater fencing token.
//
// Faults
//   A request arrives late, several times or never, separately on each server. A server restarts without its data,
//   or is replaced by an empty one that has been running for a long time. The servers' clocks are offset.
//
// Assumptions
//   All clocks run at the same rate, so the drift allowances are zero. Clocks differ by at most MAX_SKEW.
//   No two servers are replaced within twice the TTL, or within one TTL if only exclusion is checked.
//   The clock of a replacement lags that of its predecessor by at most the downtime and a third of the TTL.
//
// Units
//   Time passes in ticks. Any number of steps can happen within a tick, and they are still ordered. Durations count
//   down to 0. The true time is always NOW, so a tick lowers every ballot instead. The ballot 0 stands for all older
//   ones, and no server accepts it.
//
// Simplifications, each of which only adds ways to violate a property
//   A client may choose any ballot. It has the whole TTL to collect its votes, and replies take no time.
//   A release frees all servers immediately, and records no ballot. A lock that lingers, or a recorded ballot, could
//   only make a server reject a bid, and here any bid can be lost.
//   There are two bids. A violation involves two grants, and other owners' bids could only cause rejections.
//   With EXCLUSION_ONLY, servers accept any ballot, so offsets do not matter. With TOKENS_ONLY, a client releases
//   its lease immediately.
//
// Not modeled
//   An owner has one bid. Its undo, its later bids and the ballots that protect them in release.lua are left out.
//   FLUSHALL, `tenure init` and the clients up to version 0.1.6 are left out. One shortening is in flight at a time.
//
// Exclusion. The rule for bids is `ended_before` below. It is not enough to apply it to shortened quarantines.
//? holds: -DEXCLUSION_ONLY -DFAULTS=5
//? violates leases_exclude_each_other: -DEXCLUSION_ONLY -DFAULTS=1 -DWITHOUT_QUARANTINE
//? violates leases_exclude_each_other: -DEXCLUSION_ONLY -DWITHOUT_RULE_FOR_BIDS
//? violates leases_exclude_each_other: -DEXCLUSION_ONLY -DWITHOUT_RULE_FOR_FULL_QUARANTINES
//
// Exclusion with a renewal, which needs the same rule. Its reply may even arrive after the lease has expired.
//? holds: -DEXCLUSION_ONLY -DRENEWALS=1 -DFAULTS=4
//? holds: -DEXCLUSION_ONLY -DRENEWALS=1 -DTTL=4
//? violates leases_exclude_each_other: -DEXCLUSION_ONLY -DRENEWALS=1 -DWITHOUT_RULE_FOR_RENEWALS
//
// Tokens, with offset clocks.
//? holds: -DTOKENS_ONLY
//? violates tokens_increase: -DTOKENS_ONLY -DFAULTS=1 -DWITHOUT_RESTART_FLOOR
//? violates tokens_increase: -DTOKENS_ONLY -DFAULTS=1 -DWITHOUT_LEAD_LIMIT
//? violates tokens_increase: -DTOKENS_ONLY -DWITHOUT_SHORTENED_FLOOR
//
// Tokens, with bounds at which each half of the shortened floor matters, and with a replacement whose clock lags.
//? holds: -DTOKENS_ONLY -DMAX_OFFSET=0 -DMAX_SKEW=2 -DNOW=1
//? violates tokens_increase: -DTOKENS_ONLY -DMAX_OFFSET=0 -DMAX_SKEW=2 -DNOW=1 -DWITHOUT_LOST_BOUND
//? holds: -DTOKENS_ONLY -DMAX_OFFSET=0 -DNOW=4 -DMAX_UPTIME=6
//? violates tokens_increase: -DTOKENS_ONLY -DMAX_OFFSET=0 -DNOW=4 -DMAX_UPTIME=6 -DWITHOUT_REPLACED_BOUND
//? holds: -DTOKENS_ONLY -DTTL=4 -DMAX_SKEW=4 -DMAX_OFFSET=1 -DNOW=1 -DFAULTS=1
//? holds: -DTOKENS_ONLY -DTTL=4 -DMAX_SKEW=1 -DNOW=1
//
// After a grant, a server restarts or has its quarantine shortened, and its vote then completes another grant.
//? reaches never_granted_again: -DMAX_OFFSET=0 -DFAULTS=1 -DWITNESS_RESTART
//? reaches never_granted_again: -DMAX_OFFSET=0 -DWITNESS_SHORTENING

#ifndef TTL
#define TTL 2               // Of every lock, and also `max_ttl`. It must be even.
#endif
#ifndef MAX_SKEW
#define MAX_SKEW 1          // AHEAD in protocol.rs, which is 10 s.
#endif
#ifndef MAX_OFFSET
#define MAX_OFFSET MAX_SKEW // A server's clock is either exact, or ahead by this much.
#endif
#ifndef FAULTS
#define FAULTS 3            // Restarts and replacements together.
#endif
#ifndef RENEWALS
#define RENEWALS 0
#endif
#ifndef NOW
#define NOW 2               // A ballot can be up to NOW - 1 ticks behind the true time.
#endif

#define MIN(a, b) ((a) < (b) -> (a) : (b))
#define MAX(a, b) ((a) > (b) -> (a) : (b))
#define COUNT_DOWN(value) value = MAX(value - 1, 0)

#define SERVERS 3
#define CLIENTS 2
#define QUARANTINE TTL      // `silence` in protocol.rs.
#ifndef MAX_UPTIME          // A longer uptime would not change a shortening, which needs a fault on every server.
#define MAX_UPTIME (FAULTS < SERVERS -> 0 : MAX(QUARANTINE, 2 * MAX_SKEW))
#endif

#ifdef EXCLUSION_ONLY
#undef MAX_OFFSET
#define MAX_OFFSET 0
#define USES_BALLOTS false
#define REPLACEMENT_INTERVAL TTL
#else
#define USES_BALLOTS true
#define REPLACEMENT_INTERVAL (2 * TTL)
#endif

mtype = { UNSENT, BIDDING, HOLDING, RENEWING, FINISHED };

typedef Server {
    byte offset;
    byte uptime;
    byte downtime;
    bool has_state = true;      // Whether the voter's state of voter.lua exists. Its fields follow.
    byte floor;
    byte quarantine;
    byte owner;                 // The lock, which exists while `lock_ttl` is positive.
    byte lock_ttl;
    byte last_ballot;
    bool awaits_shortening;     // A shortening is in flight that names the current state.
    bool was_shortened;         // Only for WITHOUT_RULE_FOR_FULL_QUARANTINES.
    bool is_witness             // Only for the `reaches` searches.
};

// A round is a bid or a renewal that was sent to all servers.
typedef Client {
    mtype phase = UNSENT;
    byte ballot;
    byte validity;              // Of the lease.
    byte round_ttl;             // The TTL, counted from when the round was sent.
    byte confirmations;         // The set of servers whose replies to the round have counted.
    byte ended_before           // The set of servers whose current quarantine had ended before the round was sent.
};

Server servers[SERVERS];
Client clients[CLIENTS];
byte shortening_age;            // The argument of the shortening in flight.
byte failed_servers;            // The servers are alike, so they have their first faults in the order 0, 1, 2.
byte last_replaced;
byte replacement_wait;          // Until another server may be replaced.
byte faults_left = FAULTS;
byte renewals_left = RENEWALS;
byte grants;
byte last_token;
bool is_running;                // Until a bid has failed, or both are granted and no renewal is in flight.
hidden byte i;

bool leases_exclude_each_other = true;
bool tokens_increase = true;
bool never_granted_again = true;

#define BIT(s) (1 << (s))
#define IS_MAJORITY(set) ((set) & ((set) - 1))  // At least two of three.
#define CLOCK(s) (NOW + servers[s].offset)
#define VOTES(s) (servers[s].has_state && servers[s].quarantine == 0)
#define ALL_ARE_QUARANTINED (servers[0].quarantine > 0 && servers[1].quarantine > 0 && servers[2].quarantine > 0)
#define HAS_LOCK(s, c) (servers[s].lock_ttl > 0 && servers[s].owner == c)

// `was_voting_at` in silence.rs: a reply counts only if the server's quarantine had ended before the round was sent.
// The code compares two durations in microseconds. Ticks are too coarse for that, so the model records the order.
#define ENDED_BEFORE(s, c) (clients[c].ended_before & BIT(s))
#if defined(WITHOUT_RULE_FOR_BIDS)
#define VOTE_COUNTS(s, c) true
#elif defined(WITHOUT_RULE_FOR_FULL_QUARANTINES)
#define VOTE_COUNTS(s, c) (ENDED_BEFORE(s, c) || !servers[s].was_shortened)
#else
#define VOTE_COUNTS(s, c) ENDED_BEFORE(s, c)
#endif
#ifdef WITHOUT_RULE_FOR_RENEWALS
#define RENEWAL_COUNTS(s, c) true
#else
#define RENEWAL_COUNTS(s, c) ENDED_BEFORE(s, c)
#endif

// `Voters::broadcast` in voters.rs.
inline send_round(c, next_phase) {
    clients[c].phase = next_phase;
    clients[c].round_ttl = TTL;
    clients[c].ended_before = (VOTES(0) -> BIT(0) : 0) | (VOTES(1) -> BIT(1) : 0) | (VOTES(2) -> BIT(2) : 0)
}

inline end_round(c, next_phase) {
    clients[c].phase = next_phase;
    clients[c].round_ttl = 0;
    clients[c].confirmations = 0;
    clients[c].ended_before = 0
}

// The bid has timed out, or the lease has expired or is released.
inline finish(c) {
    is_running = is_running && clients[c].phase != BIDDING && grants < CLIENTS;
    end_round(c, FINISHED);
    clients[c].validity = 0;
    clients[c].ballot = 0
}

inline delete_lock(s) {
    servers[s].owner = 0;
    servers[s].lock_ttl = 0
}

// release.lua, on all servers.
inline release(c) {
    finish(c);
    for (i : 0 .. SERVERS - 1) {
        if
        :: HAS_LOCK(i, c) -> delete_lock(i)
        :: else
        fi
    }
}

// `Voters::run_vote` in voters.rs and `Redlock::renew_round` in mod.rs. A majority grants or extends the lease.
inline count_reply(s, c) {
    clients[c].confirmations = clients[c].confirmations | BIT(s);
    if
    :: IS_MAJORITY(clients[c].confirmations) ->
        clients[c].validity = clients[c].round_ttl;
        leases_exclude_each_other = clients[1 - c].validity == 0;
        assert(leases_exclude_each_other);
        if
        :: clients[c].phase == BIDDING ->
            tokens_increase = !USES_BALLOTS || clients[c].ballot > last_token;
            assert(tokens_increase);
            last_token = clients[c].ballot;
            grants++;
            never_granted_again = !servers[s].is_witness;
            assert(never_granted_again)
        :: else
        fi;
        end_round(c, HOLDING);
        is_running = grants < CLIENTS || clients[1 - c].phase == RENEWING;
#ifdef TOKENS_ONLY
        release(c);
#endif
    :: else
    fi
}

// vote.lua. The bid can still arrive after the lock was granted.
#ifdef WITHOUT_LEAD_LIMIT
#define IS_TOO_FAR_AHEAD(s, c) false
#else
#define IS_TOO_FAR_AHEAD(s, c) (clients[c].ballot > CLOCK(s) + MAX_SKEW)
#endif
#define IS_TOO_OLD(s, c) (clients[c].ballot <= servers[s].floor || clients[c].ballot <= servers[s].last_ballot)
#define ACCEPTS_BID(s, c) (VOTES(s) && servers[s].lock_ttl == 0 && \
    !(USES_BALLOTS && (IS_TOO_OLD(s, c) || IS_TOO_FAR_AHEAD(s, c))))
inline vote(s, c) {
    servers[s].owner = c;
    servers[s].lock_ttl = TTL;
    servers[s].last_ballot = clients[c].ballot;
    if
    :: clients[c].phase == BIDDING && VOTE_COUNTS(s, c) -> count_reply(s, c)
    :: else
    fi
}

// renew.lua.
#define ACCEPTS_RENEWAL(s, c) (clients[c].phase == RENEWING && VOTES(s) && HAS_LOCK(s, c))
inline renew(s, c) {
    servers[s].lock_ttl = TTL;
    if
    :: RENEWAL_COUNTS(s, c) -> count_reply(s, c)
    :: else
    fi
}

// handshake.lua, and `start_quarantine` in voter.lua. It runs at the first connection, which may come long after
// the start. A quarantine can therefore be longer than it needs to be.
inline handshake(s) {
    servers[s].has_state = true;
#ifndef WITHOUT_QUARANTINE
    servers[s].quarantine = QUARANTINE;
#endif
#ifndef WITHOUT_RESTART_FLOOR
    servers[s].floor = (USES_BALLOTS -> CLOCK(s) + MAX_SKEW : 0);
#endif
}

// `Voters::shorten_silence` in silence.rs. This step is the moment between its two rounds. The second round reads
// the uptimes at any later time, so the age keeps growing until the shortening arrives, which is the worst case.
inline send_shortening() {
    shortening_age = MIN(servers[0].uptime, MIN(servers[1].uptime, servers[2].uptime));
    for (i : 0 .. SERVERS - 1) { servers[i].awaits_shortening = true }
}

inline forget_shortening(s) {
    servers[s].awaits_shortening = false;
    if
    :: servers[0].awaits_shortening || servers[1].awaits_shortening || servers[2].awaits_shortening
    :: else -> shortening_age = 0
    fi
}

// shorten_quarantine.lua. The quarantine never ends in the past, so no round in flight gains `ended_before`.
#define UNTIL_SAFE MAX(MAX(QUARANTINE, 2 * MAX_SKEW) - shortening_age, 0)
#define MAX_LOST_BALLOT(s) (CLOCK(s) - shortening_age + 2 * MAX_SKEW)
#define MAX_REPLACED_BALLOT(s) (CLOCK(s) - QUARANTINE / 2 + MAX_SKEW)
#if defined(WITHOUT_SHORTENED_FLOOR)
#define SHORTENED_FLOOR(s) 0
#elif defined(WITHOUT_LOST_BOUND)
#define SHORTENED_FLOOR(s) MAX_REPLACED_BALLOT(s)
#elif defined(WITHOUT_REPLACED_BOUND)
#define SHORTENED_FLOOR(s) MAX_LOST_BALLOT(s)
#else
#define SHORTENED_FLOOR(s) MAX(MAX_LOST_BALLOT(s), MAX_REPLACED_BALLOT(s))
#endif
inline shorten_quarantine(s) {
#ifdef WITHOUT_RULE_FOR_FULL_QUARANTINES
    servers[s].was_shortened = true;
#endif
#ifdef WITNESS_SHORTENING
    servers[s].is_witness = grants > 0 && UNTIL_SAFE < servers[s].quarantine;
#endif
    servers[s].floor = MIN(servers[s].floor, MAX(SHORTENED_FLOOR(s), 0));
    servers[s].quarantine = MIN(servers[s].quarantine, UNTIL_SAFE);
    forget_shortening(s)
}

inline forget_replacement() {
    if
    :: replacement_wait == 0 || faults_left == 0 -> replacement_wait = 0; last_replaced = 0
    :: else
    fi
}

#define MAY_FAIL(s) (faults_left > 0 && s <= failed_servers)
inline lose_data(s) {
    faults_left--;
    failed_servers = MAX(failed_servers, s + 1);
    servers[s].has_state = false;
    servers[s].floor = 0;
    servers[s].quarantine = 0;
    servers[s].last_ballot = 0;
    servers[s].was_shortened = false;
    servers[s].is_witness = false;
    delete_lock(s);
    forget_shortening(s);
    for (i : 0 .. CLIENTS - 1) { clients[i].ended_before = clients[i].ended_before & ~BIT(s) }
}

inline restart(s) {
    lose_data(s);
#ifdef WITNESS_RESTART
    servers[s].is_witness = grants > 0;
#endif
    servers[s].uptime = 0;
    forget_replacement()
}

// A young replacement would only make the shortening more cautious. One whose clock lags stays down for that long.
#define MAY_REPLACE(s, new_offset) (MAY_FAIL(s) && (replacement_wait == 0 || last_replaced == s) && \
    3 * (servers[s].offset - new_offset) <= TTL)
inline replace(s, new_offset) {
    lose_data(s);
    servers[s].uptime = MAX_UPTIME;
    servers[s].downtime = MAX(servers[s].downtime + servers[s].offset - new_offset, 0);
    servers[s].offset = new_offset;
    last_replaced = s;
    replacement_wait = REPLACEMENT_INTERVAL;
    forget_replacement()
}

inline tick() {
    for (i : 0 .. SERVERS - 1) {
        servers[i].uptime = MIN(servers[i].uptime + 1, MAX_UPTIME);
        COUNT_DOWN(servers[i].downtime);
        COUNT_DOWN(servers[i].floor);
        COUNT_DOWN(servers[i].quarantine);
        COUNT_DOWN(servers[i].last_ballot);
        COUNT_DOWN(servers[i].lock_ttl);
        servers[i].owner = (servers[i].lock_ttl > 0 -> servers[i].owner : 0)
    }
    for (i : 0 .. CLIENTS - 1) {
        COUNT_DOWN(clients[i].ballot);
        COUNT_DOWN(clients[i].validity);
        COUNT_DOWN(clients[i].round_ttl);
        if
        :: clients[i].phase != UNSENT && clients[i].validity == 0 && clients[i].round_ttl == 0 -> finish(i)
        :: else
        fi
    }
    if
    :: servers[0].awaits_shortening || servers[1].awaits_shortening || servers[2].awaits_shortening ->
        shortening_age = MIN(shortening_age + 1, MAX_UPTIME)
    :: else
    fi;
    COUNT_DOWN(last_token);
    COUNT_DOWN(replacement_wait);
    forget_replacement()
}

// The search abandons an execution that can no longer violate its property.
#define MAY_COUNT(s, c) (clients[c].confirmations & BIT(s) || VOTE_COUNTS(s, c) -> 1 : 0)
#define MAY_WIN(c) (clients[c].phase != BIDDING || MAY_COUNT(0, c) + MAY_COUNT(1, c) + MAY_COUNT(2, c) >= 2)
#if defined(TOKENS_ONLY)
#define IS_PROMISING(c) (grants == 0 || last_token > 0 && clients[c].ballot <= last_token)
#elif defined(EXCLUSION_ONLY)
#define IS_PROMISING(c) (clients[c].phase != FINISHED)
#else
#define IS_PROMISING(c) true
#endif
#define MAY_STILL_VIOLATE (is_running && MAY_WIN(0) && MAY_WIN(1) && IS_PROMISING(0) && IS_PROMISING(1))

// A rejected request changes nothing, so it is the same as a lost one and has no step. A vote that does not count
// matters only if its lock can be renewed.
#define BID_MATTERS(s, c) (clients[c].phase == BIDDING && VOTE_COUNTS(s, c) || \
    RENEWALS > 0 && clients[c].phase != UNSENT && clients[c].phase != FINISHED)
proctype server(byte s) provided (MAY_STILL_VIOLATE) {
end:
    do
    :: d_step { BID_MATTERS(s, 0) && ACCEPTS_BID(s, 0) -> vote(s, 0) }
    :: d_step { BID_MATTERS(s, 1) && ACCEPTS_BID(s, 1) -> vote(s, 1) }
#if RENEWALS > 0
    :: d_step { ACCEPTS_RENEWAL(s, 0) -> renew(s, 0) }
    :: d_step { ACCEPTS_RENEWAL(s, 1) -> renew(s, 1) }
#endif
    :: d_step { !servers[s].has_state && servers[s].downtime == 0 -> handshake(s) }
    :: d_step { servers[s].awaits_shortening -> shorten_quarantine(s) }
    :: d_step { MAY_FAIL(s) -> restart(s) }
    :: d_step { MAY_REPLACE(s, 0) -> replace(s, 0) }
#if MAX_OFFSET > 0
    :: d_step { MAY_REPLACE(s, MAX_OFFSET) -> replace(s, MAX_OFFSET) }
#endif
    od
}

// `Redlock::bid`, `Redlock::renew_round` and `release` in mod.rs. The clients are alike, so client 0 bids first.
proctype client(byte c) provided (MAY_STILL_VIOLATE) {
    byte ballot;
end:
    do
    :: atomic {
        clients[c].phase == UNSENT && (c == 0 || clients[0].phase != UNSENT) ->
#ifndef EXCLUSION_ONLY
        ballot = 1;
        do
        :: ballot <= NOW + MAX_OFFSET + MAX_SKEW -> ballot++
        :: break
        od;
#endif
        d_step {
            send_round(c, BIDDING);
            clients[c].ballot = ballot;
            ballot = 0;
            if
            :: MAY_STILL_VIOLATE
            :: else -> end_round(c, UNSENT); clients[c].ballot = 0 // This saves a state.
            fi;
            skip
        }
    }
    :: d_step { clients[c].phase == HOLDING && renewals_left > 0 -> renewals_left--; send_round(c, RENEWING) }
    :: d_step { clients[c].phase == HOLDING || clients[c].phase == RENEWING -> release(c); skip }
    od
}

init {
    atomic {
        if :: skip :: servers[0].offset = MAX_OFFSET fi;
        if :: skip :: servers[1].offset = MAX_OFFSET fi;
        if :: skip :: servers[2].offset = MAX_OFFSET fi;
        servers[0].uptime = MAX_UPTIME; servers[1].uptime = MAX_UPTIME; servers[2].uptime = MAX_UPTIME;
        run server(0); run server(1); run server(2); run client(0); run client(1);
        is_running = true
    }
end:
    do
    :: d_step { MAY_STILL_VIOLATE -> tick() }
    :: d_step { MAY_STILL_VIOLATE && ALL_ARE_QUARANTINED -> send_shortening(); skip }
    od
}
