//! The blocking interface, used from threads without a runtime.

use std::sync::Mutex;

use tenure::blocking::{connect, wait};
use tenure::{Begun, Released};

use crate::support::ms;

#[test]
fn threads_acquire_in_turn_and_time_out() {
    let tenure = connect("memory:?ttl=1h").unwrap();
    let lock = tenure.mutex("k");
    let tokens = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        let first = lock.blocking_acquire().unwrap();
        for _ in 0..4 {
            scope.spawn(|| {
                let lease = lock.blocking_acquire().unwrap();
                tokens.lock().unwrap().push(lease.token());
            });
        }
        assert!(lock.blocking_try_acquire().unwrap().is_none());
        assert!(lock.blocking_acquire_within(ms(50)).unwrap_err().is_timed_out());
        assert_eq!(*tokens.lock().unwrap(), []);
        assert_eq!(wait(first.release()).unwrap(), Released::Released);
    });
    let tokens = tokens.into_inner().unwrap();
    assert!(tokens.len() == 4 && tokens.is_sorted_by(|one, next| one < next), "{tokens:?}");
    let job = tenure.once("job").tick("1");
    let run = wait(job.begin()).unwrap().into_run().unwrap();
    assert!(wait(job.begin_within(ms(50))).unwrap_err().is_timed_out());
    let _ = wait(run.succeed()).unwrap();
    assert!(matches!(wait(job.begin()), Ok(Begun::Already(_))));
    wait(tenure.close()).unwrap();
}
