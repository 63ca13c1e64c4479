//! The kinds of the errors that the Redis fence reports.

use tenure::fence::FenceError;
use tenure::fence::redis::Fence;

use super::*;
use crate::support::connect;

#[tokio::test]
async fn the_fence_tells_outages_and_missing_permissions_from_faulty_scripts() {
    let server = server(&[]);
    let tenure = connect("memory:").await;
    let lease = tenure.mutex("a").ttl(TTL).acquire().await.unwrap();
    let config =
        ::redis::AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
    let client = ::redis::Client::open(url(&server)).unwrap();
    let mut connection = client.get_multiplexed_async_connection_with_config(&config).await.unwrap();
    let fence = Fence::new();
    let mut kind_of =
        async |body: &str| match fence.script(body).key("a").run::<()>(&mut connection, &lease).await {
            Err(FenceError::Store(error)) => error.kind(),
            other => panic!("{other:?}"),
        };
    assert_eq!(kind_of("error('no ROOM for BUSY work')").await, ErrorKind::Internal);

    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let demote = format!("REPLICAOF 127.0.0.1 {}", silent.local_addr().unwrap().port());
    for (fault, repair, kind) in [
        ("CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0", ErrorKind::Unavailable),
        ("CONFIG SET min-replicas-to-write 1", "CONFIG SET min-replicas-to-write 0", ErrorKind::Unavailable),
        (&demote, "REPLICAOF NO ONE", ErrorKind::Unavailable),
        ("ACL SETUSER default -evalsha", "ACL SETUSER default +evalsha", ErrorKind::Denied),
    ] {
        run(&server, fault);
        assert_eq!(kind_of("").await, kind, "{fault}");
        run(&server, repair);
    }
}
