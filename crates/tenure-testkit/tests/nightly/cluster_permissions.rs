//! Each node of a Redis Cluster has its own users, so their permissions can differ.

use tenure::ErrorKind;
use tenure_lab::server::RedisCluster;

#[tokio::test(flavor = "multi_thread")]
async fn no_node_grants_a_lock_that_it_would_not_renew() {
    let cluster = RedisCluster::start(3).unwrap();
    // These keys are in different thirds of the slots.
    for key in ["a", "b", "c"] {
        let (primary, _) = cluster.pair(key);
        let mut raw = cluster.nodes()[primary].raw(0).unwrap();
        raw.demand(&["ACL", "SETUSER", "default", "-pexpire"]).unwrap();
        let builder = tenure::Tenure::builder().url(cluster.url()).parameter("timeout", "60s");
        let error = async { builder.connect().await?.mutex(key).acquire().await }.await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
        assert!(error.to_string().contains("+pexpire"), "{error}");
        raw.demand(&["ACL", "SETUSER", "default", "+pexpire"]).unwrap();
    }
}
