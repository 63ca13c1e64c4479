//! When a dead holder's lock ends, and what a client remembers for that.

use std::time::Duration;

use tenure::engine::{Answer, Record, RenewRequest, Renewed};
use tokio::time::{Instant, sleep};

use super::script::{ReadFault, WriteFault};
use super::{Client, Fixture, HOUR, KEY, TAKEOVER_DELAY, TTL, acquire_request, release, seconds};

#[tokio::test(start_paused = true)]
async fn a_waiter_takes_over_after_the_holders_ttl_whatever_its_own_is() {
    for own_ttl in [seconds(5), HOUR] {
        let fixture = Fixture::new();
        let dead = fixture.client().acquire_and_die().await;
        let begun = Instant::now();
        let next = fixture.client().lock().ttl(own_ttl).acquire().await.unwrap();
        assert!((TTL..TTL + seconds(1)).contains(&begun.elapsed()), "{:?}", begun.elapsed());
        assert!(!dead.is_held() && next.token() > dead.token());
    }
}

#[tokio::test(start_paused = true)]
async fn a_heartbeat_is_watched_from_the_reply_that_showed_it() {
    let fixture = Fixture::new();
    let waiter = fixture.client();
    waiter.script.reads([ReadFault::Slow(Duration::from_millis(1900))]);
    let waiting = tokio::spawn(waiter.lock().acquire());
    sleep(Duration::from_millis(1800)).await;
    let _dead = fixture.client().acquire_and_die().await;
    let granted = Instant::now();
    let _next = waiting.await.unwrap().unwrap();
    assert!(granted.elapsed() >= TTL, "{:?}", granted.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_shorter_renewal_keeps_what_remains_of_an_extension() {
    let fixture = Fixture::new();
    let holder = fixture.client();
    let lease = holder.acquire().await;
    lease.extend(TTL * 4).await.unwrap();
    let extended = Instant::now();
    sleep(seconds(5)).await;
    lease.extend(TTL).await.unwrap();
    holder.script.disconnect();
    let _next = fixture.client().acquire().await;
    assert!((TTL * 4..TTL * 4 + seconds(1)).contains(&extended.elapsed()), "{:?}", extended.elapsed());
}

#[tokio::test(start_paused = true)]
async fn the_heartbeat_of_an_earlier_call_is_no_renewal() {
    let fixture = Fixture::new();
    let holder = fixture.client();
    let engine = holder.tenure.engine();
    let entries = [acquire_request(1).lock_entry()];
    engine.acquire(&acquire_request(1)).await.unwrap();
    // The second write names an outdated version, so the engine reads the first one's heartbeat before its third.
    holder.script.writes([WriteFault::Unanswered, WriteFault::Rejected(Duration::ZERO), WriteFault::Held]);
    for _ in 0..2 {
        assert!(matches!(engine.renew(&RenewRequest::new(&entries)).await[..], [Renewed::Unknown(_)]));
    }
    let heartbeat = || fixture.body(KEY)["holders"][0]["heartbeat"].clone();
    let earlier = heartbeat();
    assert!(matches!(engine.renew(&RenewRequest::new(&entries)).await[..], [Renewed::Kept(TTL)]));
    assert_ne!(heartbeat(), earlier);
}

#[tokio::test(start_paused = true)]
async fn a_run_record_and_a_new_value_do_not_prolong_the_lock() {
    let fixture = Fixture::new();
    let holder = fixture.client();
    let engine = holder.tenure.engine();
    engine.acquire(&acquire_request(1)).await.unwrap();
    let granted = Instant::now();
    let waiting = tokio::spawn(fixture.client().lock().acquire());
    sleep(TTL / 2).await;
    engine.write_record(&acquire_request(1).lock_entry(), &Record(b"data".to_vec())).await.unwrap();
    assert!(
        matches!(engine.acquire(&acquire_request(1)).await.unwrap(), Answer::Granted(grant) if !grant.made)
    );
    let _next = waiting.await.unwrap().unwrap();
    assert!((TTL..TTL + seconds(1)).contains(&granted.elapsed()), "{:?}", granted.elapsed());
}

#[tokio::test(start_paused = true)]
async fn with_skew_off_only_watching_ends_a_lock() {
    let fixture = Fixture::new();
    let _dead = fixture.client().acquire_and_die().await;
    sleep(TTL * 4).await;
    let patient = fixture.client_with(|options| options.skew = None);
    assert_eq!(patient.tenure.engine().takeover_delay(), None);
    assert!(patient.lock().try_acquire().await.unwrap().is_none());
    sleep(TTL - seconds(1)).await;
    assert!(patient.lock().try_acquire().await.unwrap().is_none());
    sleep(seconds(1)).await;
    assert!(patient.lock().try_acquire().await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn the_takeover_delay_follows_skew() {
    let fixture = Fixture::new();
    assert_eq!(fixture.client().tenure.engine().takeover_delay(), Some(TAKEOVER_DELAY));
    let newcomer = || fixture.client_with(|options| options.skew = Some(seconds(60)));
    let delay = newcomer().tenure.engine().takeover_delay().unwrap();
    let _dead = fixture.client().acquire_and_die().await;
    sleep(TTL + seconds(60)).await;
    assert!(newcomer().lock().try_acquire().await.unwrap().is_none());
    sleep(delay - seconds(60)).await;
    assert!(newcomer().lock().try_acquire().await.unwrap().is_some());
}

/// Makes a client discard what it no longer needs, which it does when the number of its cells has doubled.
async fn use_many_keys(client: &Client) {
    for number in 0..130 {
        client.tenure.inspect(format!("other-{number}")).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn using_many_keys_does_not_interrupt_a_watch() {
    let fixture = Fixture::new();
    let holder = fixture.client();
    let _dead = holder.lock().ttl(TTL * 10).renewal(false).acquire().await.unwrap();
    holder.script.disconnect();
    let patient = fixture.client_with(|options| options.skew = None);
    assert!(patient.lock().try_acquire().await.unwrap().is_none());
    sleep(TTL * 10).await;
    use_many_keys(&patient).await;
    assert!(patient.lock().try_acquire().await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn an_unused_cell_is_forgotten_and_a_held_one_is_not() {
    for is_held in [false, true] {
        let fixture = Fixture::new();
        let client = fixture.client();
        release(client.acquire().await).await;
        let without_record = fixture.cell();
        let engine = client.tenure.engine();
        let lasting = acquire_request(1).with_ttl(HOUR * 3);
        engine.acquire(&lasting).await.unwrap();
        engine.write_record(&lasting.lock_entry(), &Record(b"data".to_vec())).await.unwrap();
        if !is_held {
            let _ = engine.release(&lasting.lock_entry()).await.unwrap();
        }
        sleep(HOUR * 2).await;
        use_many_keys(&client).await;
        // Only a client that remembers the cell can tell that this read is stale.
        client.script.reads([ReadFault::Stale(Some(without_record))]);
        assert_eq!(engine.inspect(&lasting.key).await.unwrap().record.is_some(), is_held);
    }
}
