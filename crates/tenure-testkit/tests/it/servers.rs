//! Starting, pausing, restarting and stopping the Redis test server.

use std::time::{Duration, Instant};

use tenure_lab::patience::{HANG, check_bound};
use tenure_lab::raw::redis::{Raw, Value};
use tenure_lab::server::{Data, RedisOptions, RedisServer};

use crate::support::command;

pub(crate) fn text(text: &str) -> Value {
    Value::Text(text.to_owned())
}

#[test]
fn a_server_replies_and_stops_when_its_handle_is_dropped() {
    let server = RedisServer::start(RedisOptions::default()).unwrap();
    let address = server.address();
    let mut raw = server.raw(0).unwrap();
    assert_eq!(raw.demand(&["SET", "a", "1"]).unwrap(), text("OK"));
    assert_eq!(raw.demand(&["GET", "a"]).unwrap(), text("1"));
    let folder = server.certificate().parent().unwrap().to_owned();
    assert!(folder.exists());
    drop(server);
    assert!(Raw::connect(address, None, 0, Duration::from_secs(1)).is_err());
    assert!(!folder.exists());
}

#[test]
fn restart_keeps_or_drops_the_data() {
    let server = RedisServer::start(RedisOptions::default()).unwrap();
    command(&server, &["SET", "a", "1"]);
    server.restart(Data::Kept).unwrap();
    assert_eq!(command(&server, &["GET", "a"]), text("1"));
    server.restart(Data::Dropped).unwrap();
    assert_eq!(command(&server, &["GET", "a"]), Value::Nil);
}

#[test]
fn a_paused_server_is_silent_until_it_is_resumed() {
    let server = RedisServer::start(RedisOptions::default()).unwrap();
    server.pause().unwrap();
    let limit = Duration::from_millis(200);
    let mut raw = Raw::connect(server.address(), None, 0, limit).unwrap();
    assert!(raw.ask(&["PING"]).is_err());
    server.resume().unwrap();
    assert_eq!(command(&server, &["PING"]), text("PONG"));
}

#[test]
fn passwords_and_users_are_set_up() {
    let is_refused = |reply, why| matches!(reply, Value::Refused(reason) if reason.contains(why));
    let options = RedisOptions { password: Some("sesame".to_owned()), ..RedisOptions::default() };
    let server = RedisServer::start(options).unwrap();
    let mut stranger = Raw::connect(server.address(), None, 0, HANG).unwrap();
    assert!(is_refused(stranger.ask(&["GET", "a"]).unwrap(), "NOAUTH"));
    assert_eq!(command(&server, &["GET", "a"]), Value::Nil);

    let options =
        RedisOptions { users: vec!["user app on >secret ~* +get".to_owned()], ..RedisOptions::default() };
    let server = RedisServer::start(options).unwrap();
    let mut raw = server.raw(0).unwrap();
    raw.demand(&["AUTH", "app", "secret"]).unwrap();
    assert!(is_refused(raw.ask(&["SET", "a", "1"]).unwrap(), "NOPERM"));
}

#[test]
fn a_failed_start_shows_the_log() {
    let extra = vec!["--no-such-option".to_owned(), "1".to_owned()];
    let begun = Instant::now();
    let error = RedisServer::start(RedisOptions { extra, ..RedisOptions::default() }).unwrap_err();
    assert!(error.to_string().contains("no-such-option"), "{error}");
    check_bound(begun.elapsed(), Duration::from_secs(5));
}
