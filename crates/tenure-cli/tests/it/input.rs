//! Invalid input gives a clear message and the right status, writes nothing, and reveals no secret.

use std::time::Duration;

use tenure_lab::patience::check_bound;

use crate::support::{End, Launch, Setup, tenure};

#[track_caller]
fn assert_rejected(end: End, reason: &str) {
    end.exits(64).says(reason).prints("");
}

#[test]
fn invalid_usage_gives_status_64() {
    for words in
        [&["run"][..], &["run", "k"], &["run", "k", "--"], &["walk"], &["run", "--nonsense", "k", "--", "x"]]
    {
        assert_eq!(tenure(words).finish().code(), 64, "{words:?}");
    }
}

#[test]
fn keys_and_durations_are_checked_before_anything_is_sent() {
    let setup = Setup::new();
    let long = "x".repeat(1025);
    let try_one = |words: &[&str], says: &str| assert_rejected(setup.run(words).end(), says);
    try_one(&["", "--", "true"], "must not be empty");
    try_one(&[&long, "--", "true"], "1024 bytes");
    try_one(&["a\u{1b}[31mb", "--", "true"], "a\\u{1b}[31mb");
    try_one(&["--ttl", "0s", "k", "--", "true"], "greater than zero");
    try_one(&["--ttl", "-1s", "k", "--", "true"], "must not be negative");
    try_one(&["--ttl", "5", "k", "--", "true"], "no unit");
    try_one(&["--ttl", "1ms", "k", "--", "true"], "100ms");
    try_one(&["--ttl", "200000d", "k", "--", "true"], "out of bounds");
    try_one(&["--ttl", "99999999999999999999h", "k", "--", "true"], "too long");
    try_one(&["--wait", "soon", "k", "--", "true"], "not a duration");
    try_one(&["--wait", "1s", "--no-wait", "k", "--", "true"], "cannot be used with");
    assert_eq!(setup.stored_keys(), [""; 0], "nothing was written");
}

#[test]
fn the_ttl_option_overrides_the_ttl_of_the_url() {
    let setup = Setup::new();
    let url = format!("{}&ttl=1h", setup.url());
    for (option, at_most) in [(&[][..], 3_600_000), (&["--ttl", "2h"][..], 7_200_000)] {
        let running = setup.run_on(&url, &[option, &["k", "--", "sleep", "600"]].concat());
        setup.until_held("k", true);
        let ttl = setup.redis(&["PTTL", "k"]).int().unwrap();
        assert!((at_most - 60_000..=at_most).contains(&ttl), "{option:?}: {ttl}");
        drop(running);
        setup.until_held("k", false);
    }
    for (url, says) in [
        (format!("{}&ttl=5ms", setup.url()), "100ms to 30 days"),
        (format!("{}&ttl=2m&max_ttl=1m", setup.url()), "100ms to 60s"),
        (format!("{}&ttl=soon", setup.url()), "not a duration"),
    ] {
        assert_rejected(setup.run_on(&url, &["k", "--", "true"]).end(), says);
    }
}

#[test]
fn an_invalid_engine_url_is_rejected() {
    for url in ["nonsense", "nosuch://secret@host", "redis://h:99999999"] {
        tenure(&["run", "--engine", url, "k", "--", "true"]).exits(64).omits("secret");
    }
}

/// Parts of such a password would be parsed as the host, and shown.
#[test]
fn an_unencoded_password_is_rejected_by_each_command_and_never_shown() {
    for url in [
        "redis://u:57?s3cret@127.0.0.1",
        "postgres://u:57/s3cret@127.0.0.1/d",
        "mysql://u:57#s3cret@127.0.0.1/d",
    ] {
        for words in [
            &["run", "--engine", url, "k", "--", "true"][..],
            &["who", "--engine", url],
            &["hold", "--engine", url, "k"],
            &["init", url],
            &["prune", url],
            &["fence", "show", url],
            &["doctor", url],
            &["bench", url, "--quick"],
        ] {
            tenure(words).exits(64).prints("").omits("s3cret").omits("57").says("%3F for ?");
        }
    }
}

#[test]
fn the_option_overrides_the_variable_which_overrides_the_file() {
    let setup = Setup::new();
    let named = |option: Option<&str>, variable: Option<&str>, file: Option<&str>| {
        let mut command = tenure(&["run", "-v"]);
        command.args(option.map(|url| format!("--engine={url}")));
        command.envs(variable.map(|url| ("TENURE_URL", url)));
        if let Some(url) = file {
            setup.write("url", format!("{url}\n"));
            command.env("TENURE_URL_FILE", setup.file("url"));
        }
        command.args(["k", "--", "true"]).finish()
    };
    let url = setup.url();
    let wrong = Some("nosuch:");
    for (end, source) in [
        (named(Some(&url), wrong, wrong), "--engine"),
        (named(None, Some(&url), wrong), "TENURE_URL"),
        (named(None, None, Some(&url)), "TENURE_URL_FILE"),
        (named(None, Some(""), Some(&url)), "TENURE_URL_FILE"),
    ] {
        assert_eq!(end.code(), 0, "{end:?}");
        let shown = format!("engine redis://{} (from {source})", setup.server.address());
        assert!(end.err.contains(&shown), "{}", end.err);
    }
    let end = tenure(&["run", "k", "--", "true"]).env("TENURE_URL_FILE", setup.file("none")).finish();
    assert_rejected(end, "cannot be read");
    assert_rejected(named(None, wrong, None), "TENURE_URL: connect: no engine is known for \"nosuch:\"");
    assert_rejected(named(None, None, Some("")), "url contains no URL");
    assert_rejected(named(None, Some(""), None), "TENURE_URL is set but empty");
}

#[test]
fn a_wrong_password_fails_immediately_and_is_never_shown() {
    let setup = Setup::with_password("right-secret");
    let with_password = |password: &str| {
        let url = format!("redis://:{password}@{}?restart_wait=0&timeout=60s", setup.server.address());
        tenure(&["run", "-v", "--engine", &url, "k", "--", "echo", "ran"]).finish()
    };
    with_password("right-secret").exits(0).prints("ran\n").omits("right-secret");

    let begun = std::time::Instant::now();
    with_password("wrong-secret").exits(69).prints("").omits("wrong-secret").says("connect");
    check_bound(begun.elapsed(), Duration::from_secs(5));
}
