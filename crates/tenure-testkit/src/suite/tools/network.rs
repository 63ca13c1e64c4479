//! Observes and disturbs the messages between the clients and the store.

use std::time::Duration;

use tenure::Tenure;
use tenure::internals::Url;
use tenure_lab::patience::figures_count;
use tenure_lab::proxy::{Proxy, Verdict};

use super::keys::stored_name;
use crate::harness::{Harness, IS_ANSWERED};

pub(crate) fn proxy(h: &dyn Harness) -> &Proxy {
    h.faults().expect("the case needs faults").line()
}

pub(crate) fn uses_tls(h: &dyn Harness) -> bool {
    h.client_url().is_some_and(|url| Url::read(&url).and_then(|url| url.is_secure()).unwrap_or(false))
}

/// Creates a client for a slow server. It has the default timeout if timing guarantees are enforced, and a
/// long one otherwise.
pub(crate) async fn client_for_slow_server(h: &dyn Harness) -> Tenure {
    IS_ANSWERED.scope(!figures_count(), h.tenure()).await
}

/// Waits until the clients stop sending, and returns how many messages they have sent, including
/// acknowledgements.
pub(crate) async fn message_count_when_idle(h: &dyn Harness) -> Option<u64> {
    let proxy = h.faults()?.line();
    loop {
        let before = proxy.requests();
        tokio::time::sleep(Duration::from_millis(250)).await;
        if proxy.requests() == before {
            return Some(before);
        }
    }
}

/// Applies `verdict` to the `nth` future reply that concerns this key, counting from 0. All other messages
/// pass.
pub(crate) fn intercept_reply(h: &dyn Harness, key: &tenure::Key, nth: u64, verdict: Verdict) {
    let name = stored_name(h, key);
    let mut seen = 0;
    proxy(h).rule(move |message| {
        if message.answers(&name) {
            seen += 1;
            if seen == nth + 1 {
                return verdict;
            }
        }
        Verdict::Pass
    });
}
