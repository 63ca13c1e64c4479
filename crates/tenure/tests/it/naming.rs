//! Errors name what the user called.

use tenure::{Error, ErrorKind, Tenure};

use crate::support::{assert_error, client, ms};

#[track_caller]
fn assert_named(error: Option<Error>, operation: &str) {
    assert_eq!(error.unwrap().context().operation, Some(operation));
}

#[tokio::test(start_paused = true)]
async fn each_form_of_run_names_itself() {
    let (tenure, _) = client();
    let wait = ms(10);
    let lock = tenure.mutex("");
    assert_named(lock.run(async |_| ()).await.err(), "run");
    assert_named(lock.try_run(async |_| ()).await.err(), "try_run");
    assert_named(lock.run_within(wait, async |_| ()).await.err(), "run_within");

    let semaphore = tenure.semaphore("", 2);
    assert_named(semaphore.run(async |_| ()).await.err(), "run");
    assert_named(semaphore.try_run(async |_| ()).await.err(), "try_run");
    assert_named(semaphore.run_within(wait, async |_| ()).await.err(), "run_within");
    assert_named(semaphore.available().await.err(), "available");

    let set = tenure.lock_set([lock]);
    assert_named(set.run(async |_| ()).await.err(), "run");
    assert_named(set.try_run(async |_| ()).await.err(), "try_run");
    assert_named(set.run_within(wait, async |_| ()).await.err(), "run_within");

    let election = tenure.election("");
    assert_named(election.run("me", async |_| ()).await.err(), "run");
    assert_named(election.try_run("me", async |_| ()).await.err(), "try_run");
    assert_named(election.run_within("me", wait, async |_| ()).await.err(), "run_within");
    assert_named(election.leader().await.err(), "leader");
    assert_named(tenure.once("").tick("1").run(async |_| Ok::<_, ()>(())).await.err(), "run");
}

#[test]
fn the_blocking_forms_name_themselves() {
    let lock = tenure::blocking::connect("memory:").unwrap().mutex("");
    assert_named(lock.blocking_acquire().err(), "blocking_acquire");
    assert_named(lock.blocking_try_acquire().err(), "blocking_try_acquire");
    assert_named(lock.blocking_acquire_within(ms(10)).err(), "blocking_acquire_within");
}

#[tokio::test]
async fn an_invalid_parameter_is_blamed_on_where_it_was_set() {
    let error = Tenure::builder().url("memory:").parameter("ttl", "2.5s").connect().await.unwrap_err();
    assert_error(&error, ErrorKind::Invalid, "Builder::parameter(\"ttl\") is not a duration");

    let error = tenure::connect("memory:?ttl=2.5s").await.unwrap_err();
    assert_error(&error, ErrorKind::Invalid, "ttl in the URL is not a duration");
}

#[test]
fn the_runtime_of_a_blocking_call_cannot_serve_a_client() {
    let connect = |url| tenure::blocking::wait(Tenure::builder().url(url).current_runtime().connect());
    let error = connect("redis://127.0.0.1:1").unwrap_err();
    assert_error(&error, ErrorKind::Closed, "`current_runtime` shuts down when `blocking::wait` returns");
    let error = connect("memory:").unwrap().mutex("k").blocking_acquire().unwrap_err();
    assert_error(&error, ErrorKind::Closed, "`current_runtime` has shut down");
}
