//! Prefixes, URLs, the registration of a scheme, and the guide that describes them.

use std::sync::Arc;

use tenure::engine::memory::Memory;
use tenure::engine::{self, Connect, Engine};
use tenure::{ErrorKind, Key};
use tenure_testkit::cas::{MemoryStore, memory};

use super::{Fixture, KEY, release, seconds};

#[tokio::test(start_paused = true)]
async fn prefixes_separate_locks_and_listings() {
    let fixture = Fixture::new();
    let with_prefix = |prefix: &str| fixture.client_with(|options| options.prefix = prefix.to_owned());
    let [blue, green] = ["blue-", "Green/"].map(with_prefix);
    let _leases = [blue.acquire().await, green.lock().try_acquire().await.unwrap().unwrap()];
    assert!(with_prefix("blue-").lock().try_acquire().await.unwrap().is_none());
    assert_eq!(blue.tenure.inspect(KEY).await.unwrap().physical, ["blue-key"]);
    assert_eq!(fixture.body("Green/key")["key"], "Green/key");
    for client in [&blue, &green] {
        assert_eq!(client.tenure.list_held("", 10).await.unwrap().keys, [Key::new(KEY).unwrap()]);
    }
    let all = fixture.client().tenure.list_held("", 10).await.unwrap().keys;
    assert_eq!(all, ["Green/key", "blue-key"].map(|key| Key::new(key).unwrap()));
}

#[tokio::test]
async fn a_registered_scheme_connects_and_is_listed() {
    memory::register().unwrap();
    memory::register().unwrap();
    let known: Vec<_> =
        engine::known().into_iter().filter(|known| known.guarantees.engine == "cells").collect();
    assert_eq!(known.len(), 1);
    assert_eq!(known[0].guarantees, memory::profile().guarantees());

    let url = "cells://registered?prefix=app-&ttl=10m&max_ttl=1h&skew=off&timeout=60s";
    let tenure = tenure::connect(url).await.unwrap();
    assert_eq!(tenure.guarantees().longest_term, seconds(3600));
    assert_eq!(tenure.engine().takeover_delay(), None);
    let lease = tenure.mutex(KEY).acquire().await.unwrap();
    assert!((seconds(500)..seconds(600)).contains(&lease.remaining()), "{:?}", lease.remaining());
    assert_eq!(MemoryStore::named("registered").names(), ["app-key"]);
    assert!(tenure::connect(url).await.unwrap().mutex(KEY).try_acquire().await.unwrap().is_none());
    release(lease).await;
}

#[tokio::test]
async fn a_bad_url_of_a_registered_scheme_is_invalid() {
    memory::register().unwrap();
    for (url, text) in [
        ("cells://", "cells://NAME"),
        ("cells://a?skw=1s", "skew"),
        ("cells://a?skew=never", "skew=off"),
        ("cells://a?max_ttl=1s", "minimum TTL"),
        ("cells://a?ttl=1s", "5s"),
    ] {
        let error = tenure::connect(url).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains(text), "{url}: {error}");
    }
}

#[test]
fn a_scheme_cannot_be_taken_from_another_engine() {
    memory::register().unwrap();
    let connect: Connect =
        |_, background| Box::pin(async { Ok(Arc::new(Memory::new(background)) as Arc<dyn Engine>) });
    let forms: [&[&str]; 5] = [&["redis://HOST"], &["cells:"], &["free:", "memory:"], &["no scheme"], &[]];
    for urls in forms {
        let error = engine::register(urls, || memory::profile().guarantees(), connect).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{urls:?}: {error}");
    }
}

#[test]
fn the_guide_quotes_the_memory_store() {
    let guide = include_str!("../../../../../docs/internals/adding-an-engine.md");
    let source = include_str!("../../../src/cas/memory.rs");
    let excerpts: Vec<&str> =
        guide.split("```rust\n").skip(1).map(|rest| rest.split_once("```").unwrap().0).collect();
    assert!(!excerpts.is_empty());
    for excerpt in excerpts {
        assert!(source.contains(excerpt), "the source does not contain:\n{excerpt}");
    }
}
