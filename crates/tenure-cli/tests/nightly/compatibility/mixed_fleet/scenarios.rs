//! Scripted encounters of two versions on one key. Each scenario runs twice, with the versions in either role.

use super::client::{Client, Fleet};
use super::contention;
use crate::support::{Launch, until};

/// Runs every scenario that the release supports on an engine, and then lets both versions compete.
pub(super) fn run_all(engine: &str, fleet: &Fleet) {
    let Fleet { released, current } = fleet;
    // The released command selects the scenarios, so that withdrawing a capability cannot skip them.
    let guarantees = released.guarantees(engine);
    let supports = |mode: &str| guarantees["modes"].as_array().unwrap().contains(&mode.into());

    for (first, second) in [(released, current), (current, released)] {
        // The test harness shows this line on a failure.
        println!("first: {}, second: {}", first.version(), second.version());
        exclusive_locks(first, second);
        if guarantees["fifo"] == true {
            handoff(first, second);
        }
        election(first, second);
        if supports("shared") {
            shared_locks(first, second);
        }
        if supports("permits") {
            permits(first, second);
            unequal_permits(first, second);
            numbered_permits(first, second);
            changed_total(first, second);
        }
        if guarantees["notes"] == true {
            once_per_period(first, second);
            once_per_tick(first, second);
            once_per_day(first, second);
            expiring_records(first, second);
        }
    }

    if guarantees["notes"] == true {
        registered_schedules(released, current);
    }

    let clients = [released, current, released, current];
    if supports("shared") {
        contention::readers_and_writers(&clients);
    } else {
        contention::writers(&clients);
    }
    if supports("permits") {
        contention::permits(&clients);
    }
    if guarantees["notes"] == true {
        failed_ticks(released, current);
    }
}

fn exclusive_locks(first: &Client, second: &Client) {
    let key = &first.key("exclusive");
    let mut last_token = 0;
    for (owner, rival) in [(first, second), (second, first)] {
        let holder = owner.acquire(&[key]);
        rival.assert_busy(&[key]);
        let token = holder.release().token;
        assert!(token > last_token, "the fencing token {token} followed {last_token}");
        last_token = token;
    }
}

/// The release of one version grants the lock to a waiter of the other version.
fn handoff(first: &Client, second: &Client) {
    let key = &first.key("handoff");
    let holder = first.acquire(&[key]);
    let mut waiter = second.request(&[key]);
    first.wait_for_waiters(key, 1);
    waiter.assert_waiting();

    let released = holder.release();
    let granted = waiter.wait_for_grant();
    assert!(granted.token > released.token, "{granted:?} followed {released:?}");
    first.assert_busy(&[key]);
    waiter.release();
}

fn election(first: &Client, second: &Client) {
    let key = &first.key("election");
    let mut leader = first.campaign(key, "first");
    leader.wait_for_grant();
    let mut candidate = second.campaign(key, "second");
    second.assert_busy(&[key]);
    assert_eq!(second.who(key)["holders"][0]["value"], "first");
    candidate.assert_waiting();

    let resigned = leader.release();
    let elected = candidate.wait_for_grant();
    assert!(elected.token > resigned.token, "{elected:?} followed {resigned:?}");
    assert_eq!(first.who(key)["holders"][0]["value"], "second");
    candidate.release();
}

fn shared_locks(first: &Client, second: &Client) {
    let key = &first.key("shared");
    let first_reader = first.acquire(&["--shared", key]);
    second.assert_busy(&[key]);
    let second_reader = second.acquire(&["--shared", key]);

    // A reader's release must leave the other version's reader in place.
    let mut writer = second.request(&[key]);
    first.wait_for_waiters(key, 1);
    let first_read = first_reader.release();
    first.assert_busy(&[key]);
    writer.assert_waiting();
    let second_read = second_reader.release();

    let write = writer.wait_for_grant();
    assert!(write.token > first_read.token.max(second_read.token), "{write:?} followed {second_read:?}");
    first.assert_busy(&["--shared", key]);
    let waiting_reader = first.request(&["--shared", key]);
    second.wait_for_waiters(key, 1);
    writer.release();
    let last_read = waiting_reader.release();
    assert!(last_read.token > write.token, "{last_read:?} followed {write:?}");
}

/// One version is the bridge from a total of 1 to a total of 2. The other is the release before it, and then after it.
fn changed_total(bridge: &Client, other: &Client) {
    let old_key = &bridge.key("total/1");
    let new_key = &bridge.key("total/2");
    let old_permit = &["--permits=1", "--of=1", old_key];
    let new_permit = &["--permits=1", "--of=2", new_key];
    let before = other.acquire(old_permit);
    let mut outer = bridge.request(old_permit);
    other.wait_for_waiters(old_key, 1);
    before.release();
    outer.wait_for_grant();
    let inner = bridge.acquire(new_permit);
    other.assert_busy(old_permit);

    let after = other.acquire(new_permit);
    let mut waiter = other.request(new_permit);
    bridge.wait_for_waiters(new_key, 1);
    waiter.assert_waiting();
    inner.release();
    outer.release();
    waiter.wait_for_grant();
    waiter.release();
    after.release();
}

fn permits(first: &Client, second: &Client) {
    let key = &first.key("permits");
    let one_permit = &["--permits=1", "--of=3", key];
    let two_permits = &["--permits=2", "--of=3", key];
    let large_holder = first.acquire(two_permits);
    second.assert_busy(two_permits);
    let small_holder = second.acquire(one_permit);
    first.assert_busy(one_permit);

    let mut waiter = second.request(two_permits);
    first.wait_for_waiters(key, 1);
    waiter.assert_waiting();
    large_holder.release();
    waiter.wait_for_grant();
    first.assert_busy(one_permit);
    waiter.release();
    small_holder.release();
}

/// One version changes the permits in use but not the number of holders, and the other must notice.
fn unequal_permits(first: &Client, second: &Client) {
    let key = &first.key("unequal");
    let acquire =
        |client: &Client, take: u32| client.acquire(&[&format!("--permits={take}"), "--of=10", key]);
    let assert_free = |free: u32| {
        first.assert_busy(&[&format!("--permits={}", free + 1), "--of=10", key]);
        acquire(first, free).release();
    };
    let lasting = [acquire(first, 1), acquire(first, 2)];
    let mut replaced = acquire(second, 2);
    assert_free(5);
    for take in [5, 1] {
        replaced.release();
        replaced = acquire(second, take);
        assert_free(7 - take);
    }
    replaced.release();
    assert_free(7);
    for holder in lasting {
        holder.release();
    }
}

fn numbered_permits(first: &Client, second: &Client) {
    let key = &first.key("numbered");
    let numbered = &["--permits=1", "--of=2", "--slot", key];
    let low_holder = first.acquire(numbered);
    let high_holder = second.acquire(numbered);
    first.assert_busy(numbered);

    let released = low_holder.release();
    let reused = second.acquire(numbered).release();
    assert_eq!(released.slot, Some(0));
    assert_eq!(reused.slot, Some(0));
    assert!(reused.token > released.token, "{reused:?} followed {released:?}");
    assert_eq!(high_holder.release().slot, Some(1));
}

fn once_per_period(first: &Client, second: &Client) {
    let key = &first.key("period");
    let job = &["--once-per=1d", key];
    let running = first.acquire(job);
    second.run(job, "echo ran").exits(0).prints("");
    running.release();
    second.run(job, "echo ran").exits(0).prints("");
    assert_eq!(second.who(key)["last_run"]["state"], "done");
}

fn once_per_tick(first: &Client, second: &Client) {
    let key = &first.key("tick");
    first.run(&["--tick=9", key], "echo ran").exits(0).prints("ran\n");
    second.run(&["--tick=9", key], "echo ran").exits(0).prints("");
    second.run(&["--tick=10", key], "echo ran").exits(0).prints("ran\n");
    first.run(&["--tick=10", key], "echo ran").exits(0).prints("");
    first.run(&["--tick=9", key], "echo ran").exits(0).prints("");
}

/// Neither version repeats the other's failed tick unasked. Only the current one reports the failure to later callers.
fn failed_ticks(released: &Client, current: &Client) {
    for (first, second) in [(released, current), (current, released)] {
        let key = &first.key("failed");
        first.run(&["--tick=1", key], "exit 3").exits(3);
        released.run(&["--tick=1", key], "echo ran").exits(0).prints("");
        let end = current.run(&["--tick=1", key], "echo ran");
        end.prints("").says("--force");
        assert!(!end.status.success(), "a failed tick must not count as a success");

        second.run(&["--tick=1", "--retry-failed", key], "echo ran").exits(0).prints("ran\n");
        first.run(&["--tick=1", key], "echo ran").exits(0).prints("");
    }
}

fn once_per_day(first: &Client, second: &Client) {
    // The day begins long after the test has ended.
    let hour = (std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 3600 + 6) % 24;
    let job = [format!("--daily-at={hour:02}:00"), first.key("day")];
    let job = job.each_ref().map(String::as_str);
    // On a promoted server, only a job that retries runs for an earlier time.
    first.run(&[&["--retry-failed"], &job[..]].concat(), "exit 3").exits(3);
    second.run(&job, "echo ran").exits(0).prints("");
    second.run(&[&["--retry-failed"], &job[..]].concat(), "echo ran").exits(0).prints("ran\n");
    first.run(&[&["--retry-failed"], &job[..]].concat(), "echo ran").exits(0).prints("");
}

/// A caller without `--catch-up` must run or skip as if no schedule were registered.
fn registered_schedules(released: &Client, current: &Client) {
    let key = &current.key("registered");
    let hour = (std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 3600 + 6) % 24;
    let daily_at = &format!("--daily-at={hour:02}:00");
    current.run(&[daily_at, "--catch-up=1h", key], "echo ran").exits(0).prints("");
    released.run(&[daily_at, key], "echo ran").exits(0).prints("ran\n");
    // A time that an edit adds is due.
    for (edited, output) in [(daily_at, ""), (&format!("--schedule=30 {hour} * * *"), "ran\n")] {
        current.run(&[edited, "--catch-up=1d", "--retry-failed", key], "echo ran").exits(0).prints(output);
        released.run(&[daily_at, key], "echo ran").exits(0).prints("");
    }
    current.run(&["--force", key], "echo ran").exits(0).prints("ran\n");
    released.run(&[daily_at, key], "echo ran").exits(0).prints("");
}

fn expiring_records(first: &Client, second: &Client) {
    let kept = &first.key("kept");
    first.run(&["--tick=1", "--keep-for=1d", kept], "echo ran").exits(0).prints("ran\n");
    second.run(&["--tick=1", kept], "echo ran").exits(0).prints("");

    let expired = &first.key("expired");
    first.run(&["--tick=1", "--keep-for=1s", expired], "echo ran").exits(0).prints("ran\n");
    until("the record expires", || second.run(&["--tick=1", expired], "echo ran").exits(0).out == "ran\n");
}

/// `installer` runs `init` over the other version's schema. Held locks and open connections must survive that.
pub(super) fn init_keeps_held_locks(installer: &Client, other: &Client) {
    let installer_key = &installer.key("init");
    let other_key = &other.key("init");
    let installer_holder = installer.acquire(&[installer_key]);
    let other_holder = other.acquire(&[other_key]);
    installer.command("init").exits(0);

    for (holder, rival, key) in
        [(installer_holder, other, installer_key), (other_holder, installer, other_key)]
    {
        rival.assert_busy(&[key]);
        let released = holder.release();
        let granted = rival.acquire(&[key]).release();
        assert!(granted.token > released.token, "{granted:?} followed {released:?}");
    }
}
