//! Authentication and permissions on Redis: a rejection is immediate, names its cause, and shows no secret (R12).

use std::time::{Duration, Instant};

use tenure::{Error, ErrorKind};
use tenure_lab::patience::{HANG, check_bound};

use super::redis::redis;
use super::tools::assertions::{assert_no_leftovers, release_and_assert_empty};
use super::tools::clients::{acquiring, pass_on, within};
use super::tools::keys::{LONG_TTL, SHORT_TTL, key};
use super::tools::runner::omit;
use crate::harness::Harness;

/// The commands that `docs/engines/redis.md` asks for; a test compares the two.
pub const DOCUMENTED: &str = "+hello +select +info +subscribe +ping +evalsha +eval +time +type +get +set +del +incr \
    +exists +pexpire +pttl +publish +zadd +zrem +zrange +zrank +zscore +zcard +zpopmin +hset +hget +hmget \
    +hdel +scan +getrange";

/// The ACL patterns for the keys and channels that the suite uses.
const KEY_PATTERNS: &str = "~suite-* ~tenure:* &tenure:*";

const PASSWORD: &str = "Tr0ub4dor";

const TOO_OLD: &str = "the documented ACL rules need Redis 6.2";

cases! { access:

/// A wrong or missing password fails immediately, and is not retried indefinitely.
async fn a_wrong_password_is_denied_immediately(h) needs [Redis] {
    if !has_channel_permissions(h) {
        return omit(TOO_OLD);
    }
    set_user(h, "app", &format!("{KEY_PATTERNS} {DOCUMENTED}"));
    // The last raw command: from now on the default user has a password too.
    redis(h).command(&["ACL", "SETUSER", "default", "resetpass", &format!(">{PASSWORD}")]);
    for login in ["app:wrong-S3cret@", ":wrong-S3cret@", "nobody:wrong-S3cret@", ""] {
        let start = Instant::now();
        let error = connect(h, login).await.expect_err("a wrong password");
        assert_eq!(error.kind(), ErrorKind::Denied, "{login}: {error}");
        check_bound(start.elapsed(), Duration::from_secs(2));
        assert_no_secret(&error, "wrong-S3cret");
    }
}

/// After a client's user is deleted, its new connections are denied, and the error says so.
async fn a_deleted_user_is_denied(h) needs [Redis] {
    if !has_channel_permissions(h) {
        return omit(TOO_OLD);
    }
    set_user(h, "app", &format!("{KEY_PATTERNS} {DOCUMENTED}"));
    let tenure = connect(h, &format!("app:{PASSWORD}@")).await.expect("connected");
    let lock = tenure.mutex(key("withdrawn")).ttl(LONG_TTL);
    let _ = lock.acquire().await.expect("acquired").release().await.expect("released");
    redis(h).command(&["ACL", "DELUSER", "app"]);
    let start = Instant::now();
    let error = within(HANG, "an error", lock.acquire()).await.expect_err("withdrawn");
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    check_bound(start.elapsed(), Duration::from_secs(2));
    assert_no_secret(&error, PASSWORD);
}

/// Connecting fails with an error that names the missing permission. The engine does not fall back to a
/// weaker mode.
async fn missing_permissions_are_named(h) needs [Redis] {
    if !has_channel_permissions(h) {
        return omit(TOO_OLD);
    }
    for (rules, named) in [
        ("~* &* +@all -evalsha", "evalsha"),
        ("~* &* +@all -info", "info"),
        ("~* &* +@all -subscribe", "subscribe"),
        ("~* &* +@all -publish", "publish"),
        ("~* &* +@all -set", "set"),
        ("~* resetchannels +@all", "channel"),
        ("~other:* &* +@all", "key"),
    ] {
        set_user(h, "app", rules);
        let error = match connect(h, &format!("app:{PASSWORD}@")).await {
            Err(error) => error,
            // A missing permission for a key shows only when that key is used.
            Ok(tenure) => match tenure.mutex(key("rights")).ttl(LONG_TTL).acquire().await {
                Err(error) if rules.starts_with("~other") => error,
                other => panic!("{rules}: {other:?}"),
            },
        };
        assert_eq!(error.kind(), ErrorKind::Denied, "{rules}: {error}");
        assert!(error.to_string().to_lowercase().contains(named), "{rules}: {named} is not named: {error}");
        assert_no_secret(&error, PASSWORD);
        assert_no_leftovers(h).await;
    }
}

/// The documented permissions are sufficient.
async fn the_documented_permissions_are_sufficient(h) needs [Redis] {
    if !has_channel_permissions(h) {
        return omit(TOO_OLD);
    }
    set_user(h, "app", &format!("{KEY_PATTERNS} {DOCUMENTED}"));
    let one = connect(h, &format!("app:{PASSWORD}@")).await;
    let two = connect(h, &format!("app:{PASSWORD}@")).await;
    let one = one.expect("connected");
    let two = two.expect("connected");
    let key = key("rights");
    let lease = one.mutex(&key).ttl(SHORT_TTL).acquire().await.expect("acquired");
    let waiting = acquiring(two.mutex(&key).ttl(LONG_TTL));
    tokio::time::sleep(SHORT_TTL * 3 / 2).await;
    assert!(lease.is_held());
    lease.extend(LONG_TTL).await.expect("extended");
    two.engine().inspect(&key).await.expect("a view");
    two.engine().list("suite-", None).await.expect("a page");
    release_and_assert_empty(h, pass_on(lease, waiting).await).await;
}

/// No message and no `Debug` shows the password, whatever goes wrong.
async fn r12_secrets_never_appear(h) needs [Redis] {
    if !has_channel_permissions(h) {
        return omit(TOO_OLD);
    }
    set_user(h, "app", &format!("{KEY_PATTERNS} {DOCUMENTED}"));
    // This client has the default timeout, because the server is killed below.
    let url = plain_url(h, &format!("app:{PASSWORD}@"));
    let tenure = tenure::connect(&url).await.expect("connected");
    let lock = tenure.mutex(key("secret")).ttl(LONG_TTL);
    let lease = lock.acquire().await.expect("acquired");
    for text in [
        format!("{tenure:?} {tenure:#?}"),
        format!("{lock:?} {lock:#?}"),
        format!("{lease:?} {lease:#?}"),
        format!("{:?} {:#?}", tenure.engine(), tenure.engine()),
    ] {
        assert!(!text.contains(PASSWORD), "{text}");
    }
    redis(h).server().kill();
    let other = tenure.mutex(key("secret")).ttl(LONG_TTL);
    let error = other.acquire().await.expect_err("the server is gone");
    assert_no_secret(&error, PASSWORD);
    let error = tenure::connect(&url).await.expect_err("the server is gone");
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert_no_secret(&error, PASSWORD);
    for bad in [
        "redis://app:PW@/",
        "redis://app:PW@h:99999",
        "redis://app:PW@h/x",
        "redis://app:PW@h/?no=1",
        "nope://app:PW@h",
        "redis:app:PW",
    ] {
        let error = tenure::connect(bad.replace("PW", PASSWORD)).await.expect_err("a bad URL");
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
        assert_no_secret(&error, PASSWORD);
    }
}

}

/// Creates a user, or replaces its permissions.
fn set_user(h: &dyn Harness, name: &str, rules: &str) {
    let password = format!(">{PASSWORD}");
    let mut arguments = vec!["ACL", "SETUSER", name, "reset", "resetchannels", "on", &password];
    arguments.extend(rules.split_whitespace());
    redis(h).command(&arguments);
}

fn plain_url(h: &dyn Harness, login: &str) -> String {
    format!("redis://{login}{}", redis(h).server().address())
}

async fn connect(h: &dyn Harness, login: &str) -> tenure::Result<tenure::Tenure> {
    tenure::connect(plain_url(h, login) + "/0?timeout=60s").await
}

#[track_caller]
fn assert_no_secret(error: &Error, secret: &str) {
    let mut text = format!("{error} {error:?} {error:#?}");
    let mut source = std::error::Error::source(error);
    while let Some(error) = source {
        text.push_str(&format!(" {error} {error:?}"));
        source = error.source();
    }
    assert!(!text.contains(secret), "{text}");
}

fn has_channel_permissions(h: &dyn Harness) -> bool {
    !redis(h).command(&["CONFIG", "GET", "acl-pubsub-default"]).texts().is_empty()
}
