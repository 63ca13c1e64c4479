//! The fast path sets a lock and takes its token with separate commands.

use futures_util::future::join_all;
use tenure::engine::Answer;
use tenure_lab::proxy::{Direction, Proxy, Resp};

use super::*;

#[tokio::test]
async fn a_lock_that_is_removed_before_its_token_is_taken_is_not_granted() {
    // The first of several concurrent requests is sent alone, and the others are merged.
    for (command, key) in [("INCR", "a"), ("INCRBY", "c")] {
        let (server, successor) = start().await;
        let proxy = Proxy::start(server.address(), Resp).unwrap();
        let background = Background::current_runtime().unwrap();
        let delayed = patient(&format!("redis://{}?restart_wait=0", proxy.address()))
            .connect(&background)
            .await
            .unwrap();
        let stall = proxy.stall(Direction::Request, move |request| request.holds(command));

        let requests = [attempt("a", 1, ALONE), attempt("b", 2, ALONE), attempt("c", 3, ALONE)];
        let acquiring = join_all(requests.iter().map(|request| delayed.acquire(request)));
        let overtaking = async {
            until("the lock is set", HANG, async || number(&server, &format!("DEL {key}")) == 1).await;
            successor.granted(&attempt(key, 4, ALONE)).await;
            stall.deliver().await;
        };
        let (answers, ()) = tokio::join!(acquiring, overtaking);

        for (request, answer) in requests.iter().zip(answers) {
            let is_granted = matches!(answer.unwrap(), Answer::Granted(_));
            assert_eq!(is_granted, request.key.as_str() != key, "{command}, key {}", request.key);
        }
    }
}
