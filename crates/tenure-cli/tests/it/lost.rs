//! A lock that is lost while the command runs.

use std::time::{Duration, Instant};

use tenure_lab::patience::{check_bound, pause, promised};

use crate::support::{Setup, runs, until};

#[test]
fn deleting_the_key_stops_the_command_with_status_76() {
    let setup = Setup::new();
    let run = setup.sh(&["--ttl", "3s", "k"], "echo $$ > pid; exec sleep 600");
    let pid = setup.until_written("pid");
    setup.redis(&["DEL", "k"]);
    run.exits(76).says("lost \"k\"");
    assert!(!runs(&pid));
    assert!(!setup.is_held("k"), "renewal did not create it again");
}

/// The server is paused past the TTL. The command and its children ignore SIGTERM, yet are gone before the lease
/// expires.
#[test]
fn a_paused_server_stops_the_command_within_the_ttl() {
    let setup = Setup::new();
    let script = "trap '' TERM; echo $$ > pid; sh -c 'echo $$ > inner; for i in $(seq 1200); do sleep 0.2; done' & \
                  for i in $(seq 1200); do sleep 0.2; done";
    let run = setup.sh_on(&setup.bare_url(), &["--ttl", "4s", "k"], script);
    let outer = setup.until_written("pid");
    let inner = setup.until_written("inner");
    setup.server.pause().unwrap();
    let paused = Instant::now();
    while runs(&outer) || runs(&inner) {
        assert!(paused.elapsed() < promised(Duration::from_secs(4)), "the command outlived the TTL");
        std::thread::sleep(pause(paused));
    }
    run.exits(76);
    check_bound(paused.elapsed(), Duration::from_secs(8));
    setup.server.resume().unwrap();
}

#[test]
fn the_lock_survives_a_short_pause_of_the_server() {
    let setup = Setup::new();
    let script = "echo $$ > pid; until [ -e go ]; do sleep 0.2; done; exit 4";
    let run = setup.sh_on(&setup.bare_url(), &["--ttl", "12s", "--grace", "1s", "k"], script);
    setup.until_written("pid");
    setup.server.pause().unwrap();
    // A renewal is due within 4 s.
    std::thread::sleep(Duration::from_secs(5));
    setup.server.resume().unwrap();
    until("the lock is renewed", || setup.redis(&["PTTL", "k"]).int() > Some(8000));
    setup.write("go", "");
    run.exits(4);
}

/// A command that cleans up on TERM has time to do so.
#[test]
fn sigterm_comes_first_and_descendants_can_clean_up() {
    let setup = Setup::new();
    let script = "sh -c 'trap \"sleep 0.3; echo > tidied; exit\" TERM; echo > pid; for i in $(seq 1200); do sleep 0.2; done' & wait";
    let run = setup.sh(&["--ttl", "12s", "--grace", "4s", "k"], script);
    setup.until_written("pid");
    setup.redis(&["DEL", "k"]);
    run.exits(76);
    assert!(setup.file("tidied").exists());
}

/// The lock is lost while the command runs, and `tenure` notices only at the release.
#[test]
fn a_loss_that_is_detected_at_the_release_gives_status_76() {
    let setup = Setup::new();
    let run = setup.sh(&["--ttl", "1h", "k"], "echo $$ > pid; until [ -e go ]; do sleep 0.2; done; exit 0");
    setup.until_written("pid");
    setup.redis(&["DEL", "k"]);
    setup.write("go", "");
    run.exits(76).says("was lost while the command ran");
}

#[test]
fn the_message_of_a_loss_names_the_last_renewal_error() {
    let setup = Setup::new();
    let run = setup.sh(&["--ttl", "6s", "--grace", "200ms", "k"], "echo $$ > pid; exec sleep 600");
    setup.until_written("pid");
    setup.redis(&["ACL", "SETUSER", "default", "-evalsha", "-eval"]);
    run.exits(76).says("last renewal error: ").says("evalsha");
}
