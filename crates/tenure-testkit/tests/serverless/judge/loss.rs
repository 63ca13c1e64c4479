//! Loss notification (R2): a holder is notified of a loss before its stated validity ends.

use tenure::engine::Mode;
use tenure_lab::judge::{What, loss_told};

use super::{Script, held_until_100};

#[test]
fn a_loss_must_be_reported_before_the_validity_ends() {
    let passes = |script: &mut Script| script.lease(1, 2, 11, 500, 510).passes(loss_told::check);
    assert!(passes(held_until_100().notified(0, 1, 99)));
    assert!(passes(held_until_100().released(0, 1, 100)));
    assert!(passes(held_until_100().stated(0, 1, 50, 600)));
    assert!(!passes(held_until_100().notified(0, 1, 101)));
    assert!(!passes(&mut held_until_100()));
    let mut stopped = held_until_100();
    stopped.event(0, 90, What::StandsStill).event(0, 150, What::GoesOn).notified(0, 1, 155);
    assert!(passes(&mut stopped));
    assert!(!passes(
        Script::new().attempt(0, 1, Mode::Exclusive, 0).acquired(0, 1, 10, 101, 100).notified(0, 1, 101)
    ));
}
