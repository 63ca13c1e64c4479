//! Tests that need no server. The tests against servers are in the test kit: its suite, and `tests/it/redis`.

use super::*;

fn options() -> Options {
    Redis::options("redis://never.invalid").unwrap()
}

#[tokio::test]
async fn golden_metrics() {
    let recorder = metrics_util::debugging::DebuggingRecorder::new();
    let background = Background::on_this_runtime(1);
    metrics::with_local_recorder(&recorder, || {
        Redis::new(options(), background.owner(), None, Default::default(), &background)
    });
    let mut registered = Vec::new();
    for (metric, ..) in recorder.snapshotter().snapshot().into_vec() {
        let labels: Vec<_> = metric.key().labels().map(|l| format!("{}={}", l.key(), l.value())).collect();
        registered.push(format!("{:?} {} {}", metric.kind(), metric.key().name(), labels.join(",")));
    }
    registered.sort();
    assert_eq!(
        registered,
        [
            "Counter tenure_flights_total engine=redis",
            "Histogram tenure_engine_roundtrip_seconds engine=redis",
            "Histogram tenure_flight_size engine=redis",
        ]
    );
}
