//! A primary that is made read-only for a switchover, while connections to it stay open.

use tenure::ErrorKind;
use tenure_lab::patience::{HANG, until};

use super::with_schema;
use crate::support::{assert_refused, connect};

/// A run record that is read there can be stale, and the job would run again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_reads_nothing_from_a_demoted_primary_and_leaves_it() {
    for hold in ["rows", "session"] {
        let server = with_schema().await;
        server.spoil();
        let url = format!("{}?hold={hold}&connections=1&timeout=60s&application_name=client", server.url());
        let tenure = connect(url).await;
        server.sql("alter system set default_transaction_read_only = on");
        server.sql("select pg_reload_conf()");
        let is_demoted = async || server.value("show transaction_read_only").as_deref() == Some("on");
        until("the setting is in force", HANG, is_demoted).await;

        until("a read is rejected", HANG / 6, async || tenure.inspect("job").await.is_err()).await;
        let error = tenure.mutex("job").try_acquire().await.unwrap_err();
        assert_refused(&error, ErrorKind::Unavailable, "does not accept writes");
        // A connection that stayed open would never find the new primary.
        let old = "select 1 from pg_stat_activity \
                   where application_name = 'client' and backend_start < pg_conf_load_time()";
        until("the old connections are closed", HANG, async || server.sql(old).is_empty()).await;
    }
}
