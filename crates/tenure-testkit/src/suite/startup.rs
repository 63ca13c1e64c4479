//! Starting a client: it survives one transient error, and delivers no lease that it may not renew.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tenure::ErrorKind;
use tenure_lab::patience::HANG;
use tenure_lab::proxy::Verdict;

use super::tools::assertions::assert_free;
use super::tools::clients::within;
use super::tools::keys::{LONG_TTL, key};
use super::tools::network::proxy;
use super::tools::runner::omit;
use crate::harness::{Access, Harness, Permission, with_case_timeout};

cases! { startup:

/// An account that may not renew gets no lease. It can still inspect, and can acquire once it has the permission.
async fn r25_an_account_that_may_not_renew_gets_no_lease(h) {
    let permissions = h.renewal_permissions();
    if permissions.is_empty() {
        return omit("the deployment has no separate permission to renew");
    }
    for permission in permissions {
        let complete =
            h.connect_to(&with_case_timeout(&permission.url)).await.expect("the account can connect");
        let lease =
            complete.mutex(key("permitted")).ttl(LONG_TTL).acquire().await.expect("the account can acquire");
        let _ = lease.release().await.expect("released");
        complete.close().await.expect("closed");
        is_denied_without(h, &permission).await;
    }
}

/// Connecting succeeds although its first connection is dropped.
async fn r25_a_dropped_first_connection_is_survived(h) needs [Faults] is [LongTimeout] {
    connects_despite_a_cut(h, 0).await;
}

/// Connecting succeeds whichever of its messages is lost with its connection.
async fn r25_a_connection_may_drop_at_any_message(h) needs [Faults, Processors] is [LongTimeout] {
    let mut position = 0;
    while connects_despite_a_cut(h, position).await {
        position += 1;
    }
}

/// A store that drops every connection is reported as unavailable, and is not flooded with attempts.
async fn r25_a_lasting_failure_is_reported(h) needs [Faults] {
    const MAX_CONNECTIONS: u64 = 100;
    let Some(url) = h.client_url() else { return omit("the deployment has no URL") };
    proxy(h).rule(|_| Verdict::Cut);
    // An engine may open its first connection only for its first request.
    let starting = async { h.connect_to(&url).await?.inspect(key("dropped")).await };
    let error = within(HANG, "an error", starting).await.expect_err("no message arrives");
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(proxy(h).connections() < MAX_CONNECTIONS, "{} connections", proxy(h).connections());
}

}

async fn is_denied_without(h: &dyn Harness, permission: &Permission<'_>) {
    (permission.set)(Access::Withdrawn);
    let tenure = match h.connect_to(&with_case_timeout(&permission.url)).await {
        Ok(tenure) => tenure,
        Err(error) => {
            assert_eq!(error.kind(), ErrorKind::Denied, "{permission:?}: {error}");
            assert!(permission.is_needed_to_inspect, "{permission:?}: {error}");
            (permission.set)(Access::Granted);
            return;
        }
    };
    let key = key("unrenewable");
    if !permission.is_needed_to_inspect {
        tenure.inspect(&key).await.unwrap_or_else(|error| panic!("{permission:?}: {error}"));
    }
    let lock = tenure.mutex(&key).ttl(LONG_TTL);
    let Err(error) = lock.acquire().await else { panic!("a lease was delivered without {permission:?}") };
    assert_eq!(error.kind(), ErrorKind::Denied, "{permission:?}: {error}");
    (permission.set)(Access::Granted);
    assert_free(h, &key).await;
    let lease = lock.acquire().await.unwrap_or_else(|error| panic!("{permission:?}: {error}"));
    lease.extend(LONG_TTL).await.expect("renewed");
    let _ = lease.release().await.expect("released");
}

/// Connects while the proxy cuts the connection that carries the message at `position`. Returns whether there was such
/// a message.
async fn connects_despite_a_cut(h: &dyn Harness, position: usize) -> bool {
    let Some(url) = h.client_url() else {
        omit("the deployment has no URL");
        return false;
    };
    let first_connection = proxy(h).connections();
    let messages = Arc::new(AtomicUsize::new(0));
    let counted = messages.clone();
    proxy(h).rule(move |message| {
        let is_chosen =
            message.connection >= first_connection && counted.fetch_add(1, Ordering::SeqCst) == position;
        if is_chosen { Verdict::Cut } else { Verdict::Pass }
    });
    let connected = h.connect_to(&with_case_timeout(&url)).await;
    proxy(h).clear_rule();
    let tenure = connected.unwrap_or_else(|error| panic!("message {position}: {error:?}"));
    let acquired = tenure.mutex(key("started")).ttl(LONG_TTL).acquire().await;
    let lease = acquired.unwrap_or_else(|error| panic!("message {position}: {error:?}"));
    let _ = lease.release().await.expect("released");
    tenure.close().await.expect("closed");
    messages.load(Ordering::SeqCst) > position
}
