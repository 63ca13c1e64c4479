//! Saved histories, which have one line of JSON for each event.

use tenure::Key;
use tenure::engine::{Mode, Released};
use tenure_lab::judge::saved::{line, read};
use tenure_lab::judge::{Event, Outcome, What};

use super::{ms, owner};

fn sample_events() -> Vec<Event> {
    let lease = 7;
    let attempt = 6;
    let valid_until = ms(900);
    let reason = || "the connection was closed".to_owned();
    let all = [
        What::AcquireBegins { attempt, mode: Mode::Permits { take: 2, of: 5 } },
        What::Acquired { attempt, lease, owner: owner(255), token: u64::MAX, valid_until },
        What::AcquireEnds { attempt, outcome: Outcome::Unknown(reason()) },
        What::AcquireEnds { attempt, outcome: Outcome::TimedOut },
        What::Stated { lease, valid_until },
        What::ToldLost { lease },
        What::ReleaseBegins { lease },
        What::ReleaseEnds { lease, answer: Some(Released::WasLost) },
        What::ReleaseEnds { lease, answer: None },
        What::Enters { lease, token: 12 },
        What::Entered { lease, value: Some(4) },
        What::Entered { lease, value: None },
        What::Writes { lease, token: 12, value: 5 },
        What::Written { lease, accepted: true },
        What::Wrote { lease, token: 12, accepted: false },
        What::Died,
        What::StandsStill,
        What::GoesOn,
        What::Fault(reason()),
        What::Calm,
        What::End { holders: 1, waiters: 2, listeners: 3 },
    ];
    let key = Key::new("orders/42").ok();
    let numbered = all.into_iter().zip(1..);
    numbered.map(|(what, at)| Event { at: ms(at), client: 3, key: key.clone(), what }).collect()
}

#[test]
fn the_format_of_a_saved_event_is_stable() {
    let text = line(&sample_events()[1]).unwrap();
    let expected = r#"{"at_ns":2000000,"attempt":6,"client":3,"key":"orders/42","lease":7,"owner":"000000000000000000000000000000ff","token":"18446744073709551615","v":1,"valid_until_ns":900000000,"what":"acquired"}"#;
    assert_eq!(text, expected);
}

#[test]
fn saved_events_are_read_in_chronological_order() {
    let lines: Vec<String> = sample_events().iter().rev().filter_map(line).collect();
    let read = read(lines.iter().map(String::as_str)).unwrap();
    let texts = |events: &[Event]| events.iter().map(Event::to_string).collect::<Vec<_>>();
    assert_eq!(texts(read.events()), texts(&sample_events()));
}

#[test]
fn an_invalid_event_is_rejected_with_its_line_number() {
    let good = line(&sample_events()[0]).unwrap();
    for bad in ["{", "{}", r#"{"v":2,"at_ns":1,"client":0,"what":"calm"}"#] {
        let error = read([good.as_str(), "", bad]).unwrap_err();
        assert!(error.starts_with("line 3: "), "{error}");
    }
}
