//! The common traits of the public types.

use std::io;

use tenure::{Builder, Error, ErrorKind, Key, Mode, RunState};

use crate::support::{assert_error, client};

#[test]
fn modes_and_states_are_displayed() {
    let modes = [Mode::Exclusive, Mode::Shared, Mode::Permits { take: 2, of: 5 }];
    assert_eq!(modes.map(|mode| mode.to_string()), ["exclusive", "shared", "2 of 5 permits"]);
    let states = [RunState::Running, RunState::Done, RunState::Failed];
    assert_eq!(states.map(|state| state.to_string()), ["running", "done", "failed"]);
}

#[test]
fn a_conversion_validates_the_key() {
    assert_eq!(Key::try_from("a".to_owned()).unwrap(), Key::try_from("a").unwrap());
    assert_error(&Key::try_from(String::new()).unwrap_err(), ErrorKind::Invalid, "must not be empty");
}

#[tokio::test]
async fn the_default_builder_names_no_store() {
    assert_error(&Builder::default().connect().await.unwrap_err(), ErrorKind::Invalid, "names no store");
}

#[tokio::test(start_paused = true)]
async fn an_io_error_keeps_the_error() {
    let (tenure, _) = client();
    let error = io::Error::from(tenure.mutex("").acquire().await.unwrap_err());
    assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    assert_error(&error.downcast::<Error>().unwrap(), ErrorKind::Invalid, "must not be empty");
}

#[cfg(feature = "serde")]
#[tokio::test(start_paused = true)]
async fn the_serialized_forms_are_stable() {
    use serde_json::{from_value, json, to_value};
    use tenure::{LastRun, Retry};

    use crate::support::ms;

    let key = Key::new("orders/42").unwrap();
    assert_eq!(to_value(&key).unwrap(), json!("orders/42"));
    assert_eq!(from_value::<Key>(json!("orders/42")).unwrap(), key);
    assert!(from_value::<Key>(json!("a\n")).is_err());

    let retry = Retry::new(3, ms(1500)).factor(2).cap(ms(4000)).jitter(50);
    let form = json!({
        "tries": 3,
        "interval": {"secs": 1, "nanos": 500_000_000},
        "factor": 2,
        "cap": {"secs": 4, "nanos": 0},
        "jitter": 50,
    });
    assert_eq!(to_value(retry).unwrap(), form);
    assert_eq!(from_value::<Retry>(form).unwrap(), retry);

    let (tenure, _) = client();
    assert_eq!(tenure.inspect("job").await.unwrap().last_run(), None);
    tenure.once("job").tick("7").run(async |_| Ok::<_, ()>(())).await.unwrap().into_result().unwrap();
    let last = tenure.inspect("job").await.unwrap().last_run().unwrap();
    let form =
        json!({"state": "done", "started_ago": {"secs": 0, "nanos": 0}, "host": last.host, "tick": "7"});
    assert_eq!(to_value(&last).unwrap(), form);
    assert_eq!(from_value::<LastRun>(form).unwrap(), last);
}
